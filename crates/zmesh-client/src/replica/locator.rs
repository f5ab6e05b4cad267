//! Shell: Finds the replica that can serve a node's requests, and abandons those that wait for one
//! that cannot. The `selector` decides.
//!
//! A node has one [`Locator`] for each Raft group, shared by all its clients and by its own
//! replica, so a silent leader is discovered once. A task watches the requests while there are any.

mod selector;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use selector::{PROBE_TIMEOUT, Probed, ReplicaSelector, STEP};
use tokio::sync::Notify;
use uuid::Uuid;
use zmesh_base::error::ErrorCode;
use zmesh_base::{NodeId, SmallMap, Time};
use zmesh_mesh::internals::*;
use zmesh_mesh::message::stalls::{Kind, RequestMark};
use zmesh_mesh::peers::RequiredLabel;
use zmesh_mesh::{Mesh, RequestError, Response};
use zmesh_protocol::labels::Labels;

use super::operation::{self, OperationKind};
use super::{ack, labels, submission};

/// The payload of a probe: an inquiry about the command id zero, which no command has.
pub const PROBE: &[u8] = &[0; 16];
/// How long the task keeps running without finding a request in flight.
const LINGER: Duration = Duration::from_secs(2);
/// The longest timeout of one request, which is about what an envelope can carry.
const TIMEOUT_MAX: Duration = Duration::from_secs(49 * 24 * 3_600);

/// A service and its cluster.
type GroupKey = (Box<str>, Option<Uuid>);

/// The locators of one node.
#[derive(Debug, Default)]
pub struct Locators {
    all: Mutex<SmallMap<GroupKey, Arc<Locator>>>,
    created: AtomicU32,
}

/// Routes one node's requests to the replicas of one Raft group.
#[derive(Debug)]
pub struct Locator {
    /// The number in the marks of its requests.
    watcher: u32,
    service: Box<str>,
    /// The label of the cluster's replicas; `None` for replicas whose cluster has not formed.
    announced: Option<RequiredLabel>,
    state: Mutex<LocatorState>,
    /// Copies of the selector's state, so that a request to a healthy leader takes no lock.
    has_suspects: AtomicBool,
    term: AtomicU64,
    is_watching: AtomicBool,
    /// Starts the next step early.
    wake: Notify,
}

#[derive(Debug, Default)]
struct LocatorState {
    selector: ReplicaSelector,
    /// The revision of the peer table that the selector has seen.
    revision: Option<u64>,
}

/// The probes in flight.
type Probes = Vec<(NodeId, Response<Bytes>)>;

impl Locators {
    /// The locators of a node.
    pub fn of(node: &Mesh) -> Arc<Self> {
        node.attached_or_default()
    }

    /// The locator of a service, in one cluster or in any.
    pub fn get(&self, service: &str, cluster: Option<Uuid>) -> Arc<Locator> {
        let group = (service.into(), cluster);
        let mut all = self.all.lock();
        if let Some(locator) = all.get(&group) {
            return Arc::clone(locator);
        }
        // Forget the service's earlier clusters, unless they are still in use.
        all.retain(|(of, _), locator| **of != *service || Arc::strong_count(locator) > 1);
        let locator = Arc::new(Locator {
            watcher: self.created.fetch_add(1, Ordering::Relaxed),
            service: service.into(),
            announced: cluster.map(|cluster| RequiredLabel {
                label: labels::cluster_label(service).into(),
                value: cluster.to_string().into(),
            }),
            state: Mutex::default(),
            has_suspects: AtomicBool::new(false),
            term: AtomicU64::new(0),
            is_watching: AtomicBool::new(false),
            wake: Notify::new(),
        });
        all.insert(group, Arc::clone(&locator));
        locator
    }
}

impl Locator {
    /// Sends a request to a replica of the cluster. Unless it is of the kind [`Kind::Once`], it
    /// times out early if the replica becomes a suspect.
    pub fn request(
        self: &Arc<Self>,
        node: &Mesh,
        to: &NodeId,
        subject: &str,
        bytes: Bytes,
        kind: Kind,
        timeout: Duration,
    ) -> Response<Bytes> {
        let kib = u16::try_from(bytes.len() / 1024).unwrap_or(u16::MAX);
        let mut request = node.system_request(to, subject, bytes).provided(self.announced.clone());
        request.set_mark(RequestMark { watcher: self.watcher, kind, kib });
        let response = request.timeout(timeout.min(TIMEOUT_MAX)).into_future();
        self.ensure_watching(node);
        response
    }

    /// The label that the replicas of the cluster announce.
    pub fn announced(&self) -> Option<&RequiredLabel> {
        self.announced.as_ref()
    }

    /// Whether the labels alone may lead a request to a replica that does not answer.
    pub(super) fn has_suspects(&self) -> bool {
        self.has_suspects.load(Ordering::Relaxed)
    }

    /// Records the term of a response.
    pub(super) fn hear_of(&self, term: u64) {
        if self.term.load(Ordering::Relaxed) < term {
            self.term.fetch_max(term, Ordering::Relaxed);
        }
    }

    /// See [`ReplicaSelector::choose`].
    pub(super) fn choose(&self, node: &Mesh, except: Option<&NodeId>) -> Option<NodeId> {
        let mut state = self.state.lock();
        if state.revision != Some(node.peers_revision()) {
            self.observe(node, &mut state);
        }
        state.selector.choose(except)
    }

    /// See `ReplicaSelector::relay`. If there is none yet, the search continues in the background.
    pub fn relay(self: &Arc<Self>, node: &Mesh, since: Time) -> Option<NodeId> {
        let relay = self.state.lock().selector.relay(node.clock().now(), node.id(), since);
        if relay.is_none() {
            self.wake.notify_one();
        }
        self.ensure_watching(node);
        relay
    }

    /// Abandons the requests to a leader that this node's own replica has stopped following. They
    /// include the probes of other nodes, which no probe from here could release.
    pub fn leave(&self, node: &Mesh, former_leader: &NodeId) {
        node.abandon(self.watcher, former_leader, node.clock().now());
    }

    fn ensure_watching(self: &Arc<Self>, node: &Mesh) {
        if !self.is_watching.load(Ordering::SeqCst)
            && !self.is_watching.swap(true, Ordering::SeqCst)
        {
            node.spawn_task(Arc::clone(self).watch(node.bare()));
        }
    }

    /// Steps the selector until the locator is idle or the node stops.
    async fn watch(self: Arc<Self>, node: Mesh) {
        let mut probes = Probes::new();
        let mut used = None;
        loop {
            let probed = tokio::select! {
                biased;
                probed = next_result(&mut probes) => Some(probed),
                () = self.wake.notified() => None,
                () = tokio::time::sleep(STEP) => None,
            };
            let now = node.clock().now();
            if self.step(&node, probed, &mut probes) {
                used = Some(now);
            }
            if now - *used.get_or_insert(now) < LINGER {
                continue;
            }
            self.is_watching.store(false, Ordering::SeqCst);
            // A request that was sent since the step has not started another task.
            let is_in_use = self.observe(&node, &mut self.state.lock());
            if !is_in_use || self.is_watching.swap(true, Ordering::SeqCst) {
                return;
            }
        }
    }

    /// Runs one step of the selector. Returns whether the locator is in use.
    fn step(&self, node: &Mesh, probed: Option<(NodeId, Probed)>, probes: &mut Probes) -> bool {
        let mut state = self.state.lock();
        let is_in_use = self.observe(node, &mut state);
        let now = node.clock().now();
        state.selector.hear_of(self.term.load(Ordering::Relaxed));
        if let Some((replica, result)) = probed {
            state.selector.probed(now, &replica, result);
        }
        let plan = state.selector.step(now);
        self.has_suspects.store(state.selector.has_suspects(), Ordering::Relaxed);
        drop(state);
        for (replica, until) in plan.abandon {
            tracing::debug!(service = &*self.service, %replica, "abandoning requests to a suspect");
            node.abandon(self.watcher, &replica, until);
        }
        for replica in plan.probe {
            let subject = OperationKind::Inquire.subject(&self.service);
            let probe = node.system_request(&replica, &subject, Bytes::from_static(PROBE));
            let probe = probe.provided(self.announced.clone()).timeout(PROBE_TIMEOUT);
            probes.push((replica, probe.into_future()));
        }
        is_in_use
    }

    /// Passes the current replicas to the selector. Returns whether the locator is in use.
    fn observe(&self, node: &Mesh, state: &mut LocatorState) -> bool {
        let [raft_id, cluster, role] =
            [labels::raft_id_label, labels::cluster_label, labels::role_label]
                .map(|label| label(&self.service));
        let ours = self.announced.as_ref().map(|announced| &*announced.value);
        let claims = |labels: &Labels| {
            let is_ours =
                labels.contains_key(&raft_id) && labels.get(&cluster).map(String::as_str) == ours;
            is_ours.then(|| labels.get(&role).is_some_and(|role| role == "leader"))
        };
        let (revision, seen) = node.survey(self.watcher, claims);
        state.revision = Some(revision);
        state.selector.observe(seen);
        self.has_suspects.store(state.selector.has_suspects(), Ordering::Relaxed);
        state.selector.is_in_use()
    }
}

/// Whether a request with this payload may be abandoned and sent to another replica.
pub fn kind_of(operation: OperationKind, payload: &Bytes) -> Kind {
    match operation {
        OperationKind::Command => match ack::split(payload.clone()) {
            Some((_, rest)) if submission::is_repeatable(&rest) => Kind::Repeatable,
            Some(_) | None => Kind::Once,
        },
        OperationKind::Inquire | OperationKind::ParallelQuery | OperationKind::Query => {
            Kind::Repeatable
        }
        OperationKind::Member(_) => Kind::Once,
        OperationKind::Wait => Kind::LongPoll,
    }
}

/// Waits for the result of any probe. Cancel safe.
async fn next_result(probes: &mut Probes) -> (NodeId, Probed) {
    poll_fn(|cx| {
        for at in 0..probes.len() {
            if let Poll::Ready(result) = Pin::new(&mut probes[at].1).poll(cx) {
                return Poll::Ready((probes.remove(at).0, classify(result)));
            }
        }
        Poll::Pending
    })
    .await
}

fn classify(result: Result<Bytes, RequestError>) -> Probed {
    use ErrorCode::{NoQuorum, NoReplica, NotFormed, NotLeader};
    match result.map(operation::decode).map_err(|error| error.code()) {
        Ok(Some(applied)) => Probed::Confirmed { term: applied.term },
        Err(NoQuorum | NoReplica | NotFormed | NotLeader) => Probed::Leaderless,
        Ok(None) | Err(_) => Probed::Unanswered,
    }
}
