//! Shell: The status handler of every node: reports its peers, queues, drops and missing links.

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_base::error::ErrorCode;
use zmesh_base::limit::STATUS_SUBJECTS;
use zmesh_base::time::histogram::Durations;
use zmesh_client::log::WorkerRoster;
use zmesh_mesh::internals::*;
use zmesh_mesh::{FarView, HandlerError, NodeStatus, PeerView, RegisterError};
use zmesh_protocol::access::{Rights, Verb};
use zmesh_transport::keys;
use zmesh_transport::transport::Kind;

use super::{Build, Latency, Overview, Peer, RemoteNode, ReplicaStatus, SUBJECT, Status};
use crate::Node;

/// Maximum number of concurrent status requests.
pub(super) const ANSWERS_MAX: usize = 64;
/// The default handler's pattern. It is less specific than [`SUBJECT`], so that a program's own,
/// more detailed handler takes precedence.
const PATTERN: &str = "_mesh.*";

/// Registers the default `_mesh.status` handler on a new node.
pub(crate) fn serve_default(node: &Node, transport: Kind) -> Result<(), RegisterError> {
    node.attach(std::sync::Arc::new(super::certificates::PortCertificates::default()));
    let on = node.on_system(PATTERN, keys::Role::Client).concurrent(ANSWERS_MAX);
    on.request_raw(move |call| {
        let node = call.peer.node();
        let subject = call.peer.subject();
        let answer = if subject == SUBJECT {
            let status = node.status();
            let build = Build::of(&status, transport);
            let overview = Overview::new(&node, Status::new(status, None, Vec::new(), build));
            encode(&overview.seen_with(call.peer.rights()))
        } else {
            Err(HandlerError::new(ErrorCode::NoHandler, format!("no handler for {subject}")))
        };
        std::future::ready(answer)
    })?;
    Ok(())
}

impl Overview {
    pub(super) fn new(node: &Node, status: Status) -> Self {
        let (mut workers, attempts) = WorkerRoster::of(node);
        workers.truncate(STATUS_SUBJECTS);
        let mut overview = Self {
            status,
            unlinked: node.unlinked(),
            latencies: BTreeMap::new(),
            store: None,
            clock_skew_ms: None,
            policy: Some(super::PolicyStatus::of(node)),
            sites: node.sites(),
            remote: node.reachable().into_iter().map(remote_node).collect(),
            publications: node.publications(),
            served: node.served_patterns(STATUS_SUBJECTS),
            handler_errors: node.handler_errors(),
            disk_free_bytes: None,
            failing_tasks: Vec::new(),
            resources: None,
            expiring_credentials: Vec::new(),
            stale_tokens: Vec::new(),
            certificates: super::CertificateStatus::of(node),
            unlinked_members: Vec::new(),
            stalled_replicas: Vec::new(),
            lagging_replicas: Vec::new(),
            links: node.links(),
            workers,
            attempts,
        };
        overview.count("handler", &node.handled());
        overview
    }

    /// Removes the served patterns and the queues on which `rights` allow nothing, and
    /// the errors of tasks unless the rights are unrestricted.
    #[must_use]
    pub fn seen_with(mut self, rights: &Rights) -> Self {
        let verbs = [Verb::Call, Verb::Publish, Verb::Serve, Verb::Subscribe];
        self.served.retain(|pattern| verbs.iter().any(|verb| rights.overlaps(*verb, pattern)));
        let verbs = [Verb::Append, Verb::Consume, Verb::Manage];
        for worker in &mut self.workers {
            worker.queues.retain(|queue| verbs.iter().any(|verb| rights.allows(*verb, queue)));
        }
        if !rights.is_unrestricted() {
            self.failing_tasks.iter_mut().for_each(|task| task.error = None);
            self.resources.iter_mut().for_each(|it| it.growing_topics.clear());
        }
        self
    }

    pub(super) fn count(&mut self, work: &str, durations: &Durations) {
        let Latency { count, seconds, buckets } =
            self.latencies.entry(work.to_owned()).or_default();
        *count += durations.counts.iter().sum::<u64>();
        *seconds += durations.sum;
        *buckets = std::array::from_fn(|at| buckets[at] + durations.counts[at]);
    }
}

pub(super) fn encode(overview: &Overview) -> Result<Bytes, HandlerError> {
    match serde_json::to_vec(overview) {
        Ok(json) => Ok(Bytes::from(json)),
        Err(error) => Err(HandlerError::failed(error.to_string())),
    }
}

impl Build {
    /// The details that the library can determine for a node without replicas.
    fn of(node: &NodeStatus, transport: Kind) -> Self {
        #[cfg(feature = "libzmq")]
        let (libzmq, curve) = zmesh_transport::transport::libzmq::version();
        #[cfg(not(feature = "libzmq"))]
        let (libzmq, curve) = ("none".to_owned(), false);
        // A node without keys can listen on a non-local address only in insecure mode.
        let insecure = !node.encrypted && node.address.as_ref().is_some_and(|it| !it.is_local());
        let version = env!("CARGO_PKG_VERSION").to_owned();
        Self { version, libzmq, curve, insecure, transport, read_leases: false, sync: None }
    }
}

impl Status {
    pub(super) fn new(
        node: NodeStatus,
        replica: Option<ReplicaStatus>,
        log: Vec<ReplicaStatus>,
        build: Build,
    ) -> Self {
        let drops = drops(&node);
        Self {
            node: node.node,
            incarnation: node.incarnation.to_string(),
            cluster: node.cluster,
            address: node.address,
            labels: node.labels,
            uptime_seconds: node.uptime_seconds,
            encrypted: node.encrypted,
            build,
            replica,
            log,
            machines: BTreeMap::new(),
            peers: node.peers.into_iter().map(Peer::from).collect(),
            in_flight: node.in_flight,
            received: node.counters.received,
            sent: node.counters.sent,
            drops,
        }
    }
}

/// All drop and error counters, keyed by field name.
fn drops(node: &NodeStatus) -> BTreeMap<String, u64> {
    let mut drops = BTreeMap::new();
    let of_node = serde_json::to_value(&node.counters);
    let of_transport = serde_json::to_value(node.transport);
    for value in [of_node, of_transport] {
        let fields = value.expect("counters serialize as named numbers");
        for (name, value) in fields.as_object().into_iter().flatten() {
            // These count successes, not drops.
            if !["received", "sent", "accepted"].contains(&name.as_str()) {
                collect(&mut drops, name, value);
            }
        }
    }
    drops
}

/// Adds a single counter, or one counter per reason.
fn collect(drops: &mut BTreeMap<String, u64>, name: &str, value: &serde_json::Value) {
    if let Some(count) = value.as_u64() {
        drops.insert(name.to_owned(), count);
    }
    for (reason, count) in value.as_object().into_iter().flatten() {
        collect(drops, &format!("{name}.{reason}"), count);
    }
}

fn remote_node(view: FarView) -> RemoteNode {
    let FarView { node, incarnation, via, hops, labels, in_flight, reason, .. } = view;
    RemoteNode {
        node,
        incarnation: incarnation.to_string(),
        via,
        hops,
        labels,
        in_flight,
        reason: Some(reason),
    }
}

impl From<PeerView> for Peer {
    fn from(view: PeerView) -> Self {
        Self {
            node: view.node,
            incarnation: view.incarnation.to_string(),
            address: view.address,
            directions: view.directions,
            labels: view.labels,
            in_flight: view.in_flight,
            queued: view.queued,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use zmesh_mesh::message::peer_choice::Filter;

    use super::*;
    use crate::status::overview;

    /// Fields are added between releases, whose nodes ask each other during an upgrade.
    #[tokio::test]
    async fn missing_and_unknown_fields_of_an_overview_are_tolerated() {
        let node = Node::builder("plain").start().unwrap();
        let build = Build::of(&node.status(), Kind::default());
        let mut overview =
            Overview::new(&node, Status::new(node.status(), None, Vec::new(), build));
        let old: Overview = serde_json::from_value(serde_json::json!(overview.status)).unwrap();
        assert_eq!((old.store, old.clock_skew_ms), (None, None));

        overview.store = Some(zmesh_commands::kv::Usage::default().into());
        overview.clock_skew_ms = Some(-7);
        let answer = encode(&overview).unwrap();
        assert_eq!(serde_json::from_slice::<Status>(&answer).unwrap().node, overview.status.node);
        let new: Overview = serde_json::from_slice(&answer).unwrap();
        assert_eq!((new.store, new.clock_skew_ms), (overview.store, Some(-7)));
    }

    /// `zmesh status` works for any program that runs a node.
    #[tokio::test]
    async fn every_node_reports_its_status() {
        let timeout = Duration::from_secs(20);
        let plain = Node::builder("plain").bind("tcp://127.0.0.1:0").start().unwrap();
        let asker = Node::builder("asker").connect(plain.address().unwrap()).start().unwrap();
        asker.wait_for_peers(&Filter::any(), 1, timeout).await.unwrap();

        let status = overview(&asker, plain.id(), timeout).await.unwrap().status;
        let peers: Vec<_> = status.peers.iter().map(|peer| peer.node.as_str()).collect();
        assert_eq!((status.node.as_str(), peers), ("plain", vec!["asker"]));
        assert_eq!(
            (status.build.version.as_str(), status.replica),
            (env!("CARGO_PKG_VERSION"), None)
        );

        let other = asker.system_request(plain.id(), "_mesh.other", Bytes::new());
        let refused = other.timeout(timeout).await.unwrap_err();
        assert_eq!(refused.code(), ErrorCode::NoHandler);
    }
}
