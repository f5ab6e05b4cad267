//! Shell: Keeps a node's policy current. The [`selector`](super::selector) decides.
//!
//! Members, hubs and gateways announce the version that they apply in a label, and return their
//! copy for the request `_access.policy`. So a change is pushed, and a mesh without a policy sends
//! nothing. The start of a program travels as a [patch](super::patches), and only to the nodes that
//! may meet it. Credentials expire by the [cluster's time](super::clock).

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use zmesh_base::backoff::ExponentialBackoff;
use zmesh_base::error::ErrorCode;
use zmesh_base::{NodeId, watch};
use zmesh_client::internals::*;
use zmesh_client::kv::Kv;
use zmesh_client::log::Log;
use zmesh_commands::kv::command::policy::PolicyTable;
use zmesh_mesh::internals::*;
use zmesh_mesh::peers::{HUB_POLICY_LABEL, POLICY_LABEL as LABEL, UPLINK_LABEL};
use zmesh_mesh::{Event, Events, HandlerError, RegisterError};
use zmesh_protocol::access::expiry::nearest_expiries;
use zmesh_protocol::access::revocation::revived;
use zmesh_protocol::access::{Definition, Policy};
use zmesh_protocol::labels::{LABELS_MAX, Labels};
use zmesh_transport::keys::{KeyPair, PublicKey, Role};

use super::clock::{RemoteClock, is_near};
use super::copy::{self, PolicyCopy};
use super::patches::RecentPatches;
use super::selector::{PolicySelector, PolicySource, PolicyStep, PolicyVersion, SourceKind};
use crate::Node;

const SUBJECT: &str = "_access.policy";
/// The request for the identity that the receiver takes the sender for.
const IDENTITY_SUBJECT: &str = "_access.identity";
/// The request for the cluster's time.
const TIME_SUBJECT: &str = "_access.time";
/// The label of the members of a store that has formed.
const MEMBER_LABEL: &str = "_kv.cluster";

/// The timeout of a request, after which a silent source is passed over.
const TIMEOUT: ExponentialBackoff = ExponentialBackoff::from_millis(400, 10_000);
/// The delays after a failed request, and after a question to the leader.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const CONFIRM_DELAY: Duration = Duration::from_secs(1);
/// How often the time is read while a credential has an expiry. The clocks may jump.
const EXPIRY_POLL: Duration = Duration::from_secs(1);

/// The state of one node.
#[derive(Debug, Default)]
pub(super) struct PolicyFollower {
    /// Also orders the installation of policies.
    selector: Mutex<PolicySelector>,
    copy: watch::Sender<Option<PolicyCopy>>,
    patches: Mutex<RecentPatches>,
    member: Mutex<Option<LocalReplicas>>,
    clock: Mutex<RemoteClock>,
    /// The revision at which a member was last asked for this node's identity.
    identified: AtomicU64,
    /// The credentials that an earlier copy had revoked, and a later one has. The store has then been
    /// recovered without the revocation, and a member repeats it.
    pub(super) revived: watch::Sender<Vec<PublicKey>>,
    has_file: AtomicBool,
    /// Whether this node is an initial member of a cluster whose first policy must be enforced.
    is_founder: AtomicBool,
    wake: Notify,
}

/// The replicas on this node.
#[derive(Clone, Debug)]
pub(super) struct LocalReplicas {
    pub(super) store: Arc<dyn zmesh_client::replica::LocalReplica>,
    pub(super) log: Option<Log>,
    /// The policy that the store's replica has applied.
    pub(super) applied: Option<PolicyCopy>,
    /// That policy, with what only the store knows.
    pub(super) table: Arc<PolicyTable>,
}

impl PolicyFollower {
    /// Starts following on a new node.
    pub(super) fn start(node: &Node) -> Result<Arc<Self>, RegisterError> {
        let follower = Arc::new(Self::default());
        node.attach(Arc::<Self>::clone(&follower));
        let source = Arc::downgrade(&follower);
        node.on_system(SUBJECT, Role::Client).ordered().request_raw(move |call| {
            let copy = source.upgrade().and_then(|source| source.encode_for(&call.payload));
            let none = || HandlerError::new(ErrorCode::NotFound, "this node has no policy");
            std::future::ready(copy.ok_or_else(none))
        })?;
        node.on_system(IDENTITY_SUBJECT, Role::Client).ordered().request_raw(|call| {
            let identity = call.peer.identity().map(ToString::to_string);
            std::future::ready(Ok(Bytes::from(identity.unwrap_or_default())))
        })?;
        node.on_system(TIME_SUBJECT, Role::Client).ordered().request_raw(|call| {
            let node = call.peer.node();
            let time = Self::of(&node).cluster_time(&node);
            let since = time.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
            let none = || HandlerError::new(ErrorCode::NotFound, "the cluster's time is unknown");
            std::future::ready(since.map(|it| it.as_millis().to_string().into()).ok_or_else(none))
        })?;
        node.spawn_task(Arc::clone(&follower).follow(node.weak(), node.events()));
        Ok(follower)
    }

    pub(super) fn of(node: &Node) -> Arc<Self> {
        node.attached().expect("every node gets its follower when it starts")
    }

    /// Loads the copy in a file, and saves later ones there. Only the first call has an effect.
    pub(super) fn keep_in(&self, node: &Node, path: PathBuf) {
        if self.has_file.swap(true, Ordering::Relaxed) {
            return;
        }
        let mut selector = self.selector.lock();
        let is_unsaved = self.copy.borrow().is_some();
        match PolicyCopy::load(&path) {
            Ok(Some(copy)) if selector.accepts(copy.version, SourceKind::Member) => {
                self.hold(node, &mut selector, copy);
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(file = %path.display(), %error, "cannot read the access policy: \
                               clients are refused until a member sends it, or the node restarts \
                               without this file");
                selector.expect();
                self.install(node, &selector);
            }
        }
        let mut copies = self.copy.subscribe();
        if is_unsaved {
            copies.mark_changed();
        }
        node.spawn_task(copy::save(path, node.incarnation(), copies));
        self.wake.notify_one();
    }

    /// Refuses clients until the node has a policy.
    pub(super) fn expect_first_policy(&self, node: &Node) {
        self.is_founder.store(true, Ordering::Relaxed);
        let mut selector = self.selector.lock();
        selector.expect();
        self.install(node, &selector);
    }

    #[cfg(feature = "replica")]
    pub(super) fn is_founder(&self) -> bool {
        self.is_founder.load(Ordering::Relaxed)
    }

    /// Changes what is known about the replicas on this node.
    #[cfg_attr(not(feature = "replica"), allow(dead_code, reason = "only replicas use it"))]
    pub(super) fn update_member(&self, change: impl FnOnce(&mut Option<LocalReplicas>)) {
        change(&mut self.member.lock());
        self.wake.notify_one();
    }

    pub(super) fn member(&self) -> Option<LocalReplicas> {
        self.member.lock().clone()
    }

    /// A handle to the store that also works on its only member.
    pub(super) fn kv(&self, node: &Node) -> Kv {
        Kv::with_local_replica(node, self.member().map(|member| member.store))
    }

    /// A linked node from which this one gets its policy.
    pub(super) fn upstream(&self, node: &Node) -> Option<NodeId> {
        let version = self.copy.borrow().as_ref()?.version;
        let sources = self.survey(node).sources.into_iter();
        let same = sources.filter(|it| it.version.is_some_and(|it| it.cluster == version.cluster));
        same.min_by_key(|source| source.kind == SourceKind::Gateway).map(|source| source.node)
    }

    /// Asks a source for the cluster's time, if that is due and this node has no replica that knows it.
    pub(super) async fn read_clock(&self, node: &Node, timeout: Duration) {
        if self.replica_time().is_some()
            || !self.clock.lock().is_due(node.clock().now(), wall(node))
        {
            return;
        }
        let mut sources = self.survey(node).sources;
        sources.retain(|it| it.kind != SourceKind::Own);
        sources.sort_by_key(|it| !it.kind.is_of_store());
        if sources.is_empty() {
            return;
        }
        let turn = self.clock.lock().ask(node.clock().now()) as usize % sources.len();
        let asked = node.system_request(&sources[turn].node, TIME_SUBJECT, Bytes::new());
        if let Ok(answer) = asked.timeout(timeout.min(CONFIRM_DELAY)).await
            && let Some(unix_ms) = std::str::from_utf8(&answer).ok().and_then(|it| it.parse().ok())
            && let Some(time) = UNIX_EPOCH.checked_add(Duration::from_millis(unix_ms))
        {
            self.clock.lock().answered(node.clock().now(), time);
        }
    }

    fn replica_time(&self) -> Option<SystemTime> {
        self.member.lock().as_ref()?.store.cluster_time()
    }

    fn cluster_time(&self, node: &Node) -> Option<SystemTime> {
        self.replica_time().or_else(|| self.clock.lock().time(node.clock().now()))
    }

    /// The cluster's time. The wall clock stands in while that is unknown, and is more precise while
    /// they agree.
    fn now(&self, node: &Node) -> SystemTime {
        let wall = wall(node);
        self.cluster_time(node).filter(|time| !is_near(*time, wall)).unwrap_or(wall)
    }

    async fn follow(self: Arc<Self>, node: Node, mut events: Events) {
        let mut failures = 0_u32;
        let mut may_confirm_at = node.clock().now();
        // A link may have come up before `events` was created, so the first survey does not wait.
        let mut retry = Some(Duration::ZERO);
        loop {
            let has_copy = self.copy.borrow().is_some();
            let pause = async {
                match retry {
                    Some(delay) => tokio::time::sleep(delay).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = self.wake.notified() => {}
                () = news(&mut events, has_copy) => events.forget(),
                () = pause => {}
                () = self.expire(&node) => {}
            }
            let survey = self.survey(&node);
            self.announce(&node, &survey);
            let timeout = TIMEOUT.without_jitter(failures);
            retry = match self.step(&node, &survey.sources) {
                PolicyStep::Confirm => {
                    if node.clock().now() >= may_confirm_at {
                        self.confirm(&node, &survey.sources).await;
                        may_confirm_at = node.clock().now() + CONFIRM_DELAY;
                    }
                    Some(CONFIRM_DELAY)
                }
                PolicyStep::Fetch(nodes) => {
                    let from = &nodes[failures as usize % nodes.len()];
                    let is_fetched = self.fetch(&node, from, &survey, timeout).await.is_some();
                    failures = if is_fetched { 0 } else { failures.wrapping_add(1) };
                    Some(if is_fetched { Duration::ZERO } else { RETRY_DELAY })
                }
                PolicyStep::Forget => Some(Duration::ZERO),
                PolicyStep::Keep => {
                    // The copy may be from a file.
                    let policy = node.guard().policy();
                    self.identify(&node, policy.definition(), &survey).await;
                    None
                }
            };
            self.announce(&node, &survey);
        }
    }

    fn step(&self, node: &Node, sources: &[PolicySource]) -> PolicyStep {
        let mut selector = self.selector.lock();
        let step = selector.step(sources);
        if step == PolicyStep::Forget {
            self.copy.send_replace(None);
            selector.step(sources);
        }
        if step == PolicyStep::Forget || selector.is_pending() != node.guard().policy().is_pending()
        {
            self.install(node, &selector);
        }
        step
    }

    async fn fetch(
        &self,
        node: &Node,
        from: &NodeId,
        survey: &PolicySurvey,
        timeout: Duration,
    ) -> Option<()> {
        let kind = survey.sources.iter().find(|source| source.node == *from)?.kind;
        let mut copy = if kind == SourceKind::Own {
            self.member()?.applied?
        } else {
            let ask = async |held: Option<PolicyCopy>| {
                let version = held.as_ref().map(|it| it.version.to_string()).unwrap_or_default();
                let answer =
                    node.system_request(from, SUBJECT, version.into()).timeout(timeout).await;
                answer.map(|answer| PolicyCopy::decode(&answer, held.as_ref()))
            };
            let held = self.copy.borrow().clone();
            let copy = match ask(held).await {
                // The patches do not lead from this node's copy to the source's.
                Ok(Err(_)) => ask(None).await,
                answer => answer,
            };
            let copy = copy.map_err(std::io::Error::other).flatten();
            copy.inspect_err(|error| tracing::debug!(%from, %error, "no access policy")).ok()?
        };
        self.identify(node, &copy.definition, survey).await;
        copy.is_local = kind.is_of_store();
        if kind == SourceKind::Hub && survey.is_hub_a_client {
            copy = copy.without_credentials();
        }
        let mut selector = self.selector.lock();
        selector.accepts(copy.version, kind).then(|| self.hold(node, &mut selector, copy))
    }

    /// This node's copy, for a node that has the version in `request`, if any.
    fn encode_for(&self, request: &[u8]) -> Option<Bytes> {
        let patches = self.patches.lock();
        let copy = self.copy.borrow().clone()?;
        let held = std::str::from_utf8(request).ok().and_then(PolicyVersion::parse);
        let patches = held.and_then(|held| patches.since(held));
        Some(patches.map_or_else(|| copy.encode(), |patches| copy.encode_patches(&patches)))
    }

    /// Asks a member who this node is, unless the policy has its key. A command has the key of its
    /// token, and others may be known only to an allow-list file.
    async fn identify(&self, node: &Node, definition: &Definition, survey: &PolicySurvey) {
        let is_known = |key| definition.identities.values().any(|it| it.keys.contains(&key));
        let is_unknown = node.keys().map(KeyPair::public).is_some_and(|key| !is_known(key));
        // A member's own replica is its first source.
        let member = survey.sources.iter().find(|it| it.kind.is_of_store());
        if let Some(member) = member.filter(|it| is_unknown && it.kind == SourceKind::Member)
            && self.identified.swap(definition.revision, Ordering::Relaxed) != definition.revision
            && let Ok(answer) = node
                .system_request(&member.node, IDENTITY_SUBJECT, Bytes::new())
                .timeout(CONFIRM_DELAY)
                .await
            && let Some(identity) = std::str::from_utf8(&answer).ok().and_then(|it| it.parse().ok())
        {
            node.set_seen_as(identity);
        }
    }

    async fn confirm(&self, node: &Node, sources: &[PolicySource]) {
        let kv = self.kv(node).with_timeout(CONFIRM_DELAY);
        // The local replica may have news meanwhile, which must not wait for a timeout.
        let stored = tokio::select! {
            biased;
            read = kv.stored_policy() => read,
            () = self.wake.notified() => return self.wake.notify_one(),
        };
        let (Ok(stored), Some(cluster)) = (stored, kv.client().cluster()) else { return };
        let copy = PolicyCopy::of_store(cluster, stored.definition, stored.ledger.session_changes);
        let mut selector = self.selector.lock();
        selector.confirmed(copy.as_ref().map(|copy| copy.version), sources);
        if let Some(copy) = copy.filter(|copy| Some(copy.version) != self.version()) {
            self.hold(node, &mut selector, copy);
        }
    }

    /// Waits until the time passes the expiry of a credential in either direction, and applies that.
    async fn expire(&self, node: &Node) {
        let (last, next) = nearest_expiries(&node.guard().policy());
        if last.or(next).is_none() {
            return std::future::pending().await;
        }
        loop {
            self.read_clock(node, CONFIRM_DELAY).await;
            let now = self.now(node);
            let left = next.map_or(EXPIRY_POLL, |it| it.duration_since(now).unwrap_or_default());
            if left.is_zero() || last.is_some_and(|last| now < last) {
                return self.install(node, &self.selector.lock());
            }
            tokio::time::sleep(left.min(EXPIRY_POLL)).await;
        }
    }

    fn hold(&self, node: &Node, selector: &mut PolicySelector, copy: PolicyCopy) {
        let revision = copy.definition.revision;
        let enforced = copy.definition.enforced;
        let before = self.copy.borrow().clone();
        if before.as_ref().is_none_or(|it| {
            it.definition.revision != revision || it.version.cluster != copy.version.cluster
        }) {
            tracing::info!(revision, enforced, "applying the access policy");
        }
        let revived = before.iter().flat_map(|it| revived(&it.definition, &copy.definition));
        let revived = Vec::from_iter(revived);
        if !revived.is_empty() {
            self.revived.send_replace(revived);
        }
        selector.hold(copy.version, copy.is_local);
        let mut patches = self.patches.lock();
        patches.record(before.as_ref(), &copy);
        self.copy.send_replace(Some(copy));
        drop(patches);
        self.install(node, selector);
    }

    fn install(&self, node: &Node, selector: &PolicySelector) {
        let definition = self.copy.borrow().as_ref().map(|copy| Arc::clone(&copy.definition));
        let policy = Arc::new(match definition {
            Some(definition) => Policy::new(definition, self.now(node)),
            None if selector.is_pending() => Policy::pending(),
            None => Policy::default(),
        });
        node.set_policy(Arc::clone(&policy));
        node.guard().publish(policy);
    }

    fn announce(&self, node: &Node, survey: &PolicySurvey) {
        let version = self.copy.borrow().as_ref().map(PolicyCopy::label);
        let is_source =
            survey.sources.iter().any(|it| matches!(it.kind, SourceKind::Hub | SourceKind::Own));
        for (label, is_due) in [(LABEL, is_source), (HUB_POLICY_LABEL, survey.is_hub)] {
            let version = version.clone().filter(|_| is_due);
            // Peers would reject all labels of a node that has too many.
            let is_full = |all: Labels| all.len() >= LABELS_MAX && !all.contains_key(label);
            if version.is_some() && is_full(node.labels()) {
                tracing::error!("cannot announce the access policy: this node has too many labels");
            } else {
                node.set_system_label(label, version);
            }
        }
    }

    fn version(&self) -> Option<PolicyVersion> {
        self.copy.borrow().as_ref().map(|copy| copy.version)
    }

    fn survey(&self, node: &Node) -> PolicySurvey {
        let mut survey = PolicySurvey::default();
        let allowed = node.allow_list();
        let dialing = self.copy.borrow().clone().filter(|_| node.address().is_none());
        if let Some(member) = &*self.member.lock() {
            let version = member.applied.as_ref().map(|copy| copy.version);
            survey.sources.push(PolicySource {
                node: node.id().clone(),
                kind: SourceKind::Own,
                version,
            });
        }
        node.for_each_linked(|linked, _| {
            let (kind, label) = if let Some(hub) = linked.uplink {
                survey.is_hub_a_client |=
                    hub.key().is_some_and(|it| allowed.role(&it) == Role::Client);
                (SourceKind::Hub, HUB_POLICY_LABEL)
            } else if linked.labels.contains_key(UPLINK_LABEL) {
                survey.is_hub = true;
                return;
            } else if linked.labels.contains_key(MEMBER_LABEL) {
                (SourceKind::Member, LABEL)
            } else if linked.labels.contains_key(LABEL) {
                (SourceKind::Gateway, LABEL)
            } else {
                return;
            };
            let version = linked.labels.get(label).and_then(|text| {
                let sufficient = dialing.as_ref().filter(|held| held.suffices_for_dialing(text));
                sufficient.map(|held| held.version).or_else(|| PolicyVersion::parse(text))
            });
            survey.sources.push(PolicySource { node: linked.node.clone(), kind, version });
        });
        survey
    }
}

/// What the links of a node mean for its policy.
#[derive(Debug, Default)]
struct PolicySurvey {
    sources: Vec<PolicySource>,
    /// Whether a node of another site has dialed this one.
    is_hub: bool,
    /// Whether this node's hub has the role `client` here, and so must not admit others.
    is_hub_a_client: bool,
}

/// Waits for an event that may change the sources.
async fn news(events: &mut Events, has_copy: bool) {
    let matters = |labels: &Labels| {
        [LABEL, HUB_POLICY_LABEL, MEMBER_LABEL, UPLINK_LABEL]
            .iter()
            .any(|it| labels.contains_key(*it))
    };
    loop {
        match events.next().await {
            Ok(Some(Event::PeerJoined { peer, .. })) if matters(&peer.labels) => return,
            Ok(Some(Event::PeerLabels { labels, .. })) if matters(&labels) => return,
            Ok(Some(Event::PeerLeft { .. })) if has_copy => return,
            Ok(Some(_)) => {}
            Ok(None) => std::future::pending().await,
            Err(_missed) => return,
        }
    }
}

/// The time by which credentials expire.
pub(super) fn now(node: &Node) -> SystemTime {
    PolicyFollower::of(node).now(node)
}

fn wall(node: &Node) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(node.wall().unix_ms())
}
