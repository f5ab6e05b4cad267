//! Node status: the response to the system request `_mesh.status`.
//!
//! The response is JSON, so that a client in any language, or a person with a packet dump, can read
//! it without our types. Its fields are a stable interface, independent of the structs they are
//! taken from: fields may be added, but none is renamed, removed or given another meaning.
//!
//! Pure apart from querying the node and the replica, which answer from memory.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use zmesh_base::NodeId;
use zmesh_base::member::{FollowerState, Role};
use zmesh_client::replica;
use zmesh_client::service::Service;
use zmesh_commands::kv::{Eviction, Usage};
use zmesh_mesh::internals::*;
use zmesh_mesh::peers::UPLINK_LABEL;
use zmesh_mesh::site::Sites;
use zmesh_mesh::{Direction, RequestError, Unlinked};
use zmesh_protocol::labels::Labels;
use zmesh_protocol::replica::error::Stopped;
use zmesh_transport::transport::{Address, Kind};

use crate::Node;
use crate::publish::Publications;

mod answer;
pub(crate) mod certificates;
mod policy;
#[cfg(feature = "replica")]
pub(crate) mod replicas;
mod resources;

pub(crate) use answer::serve_default;
pub use certificates::CertificateStatus;
pub use policy::PolicyStatus;
#[cfg(feature = "replica")]
pub use replicas::serve;
pub use resources::ResourceStatus;
pub use zmesh_client::log::WorkerStatus;
pub use zmesh_mesh::link::view::LinkView;

/// The subject of the request; its payload is ignored.
pub const SUBJECT: &str = "_mesh.status";

/// Build and configuration details supplied by the program that runs the node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Build {
    /// Version of zmesh.
    pub version: String,
    /// Version of libzmq as linked.
    pub libzmq: String,
    /// Whether libzmq supports encryption. [`Status::encrypted`] reports whether it is in use.
    pub curve: bool,
    /// Whether the node was allowed to listen, unencrypted, where other machines can reach it.
    pub insecure: bool,
    /// The transport in use.
    #[serde(default)]
    pub transport: Kind,
    /// Whether the node, as leader, serves reads locally under a read lease, which relies on the
    /// members' clocks.
    #[serde(default)]
    pub read_leases: bool,
    /// When the replica syncs writes to disk: `always` syncs before acknowledging; with `interval`
    /// and `never` a power failure may lose acknowledged writes. `None` without a replica.
    pub sync: Option<String>,
}

/// A point-in-time status of a node.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Status {
    /// The node's name.
    pub node: NodeId,
    /// The node's incarnation, 16 hexadecimal digits; random at each start.
    pub incarnation: String,
    /// The name of the node's mesh.
    pub cluster: String,
    /// The node's address, if it listens.
    pub address: Option<Address>,
    /// The node's labels; names that start with `_` are reserved for the system.
    pub labels: Labels,
    /// Seconds since the node started.
    pub uptime_seconds: f64,
    /// Whether links are encrypted.
    pub encrypted: bool,
    /// Build and configuration details.
    #[serde(flatten)]
    pub build: Build,
    /// The replica of the key-value store, if the node runs one.
    pub replica: Option<ReplicaStatus>,
    /// The replicas of the log, by Raft group; empty if the node runs none.
    #[serde(default)]
    pub log: Vec<ReplicaStatus>,
    /// The replicas of the program's own state machines, by service. The JSON omits an empty map.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub machines: BTreeMap<String, ReplicaStatus>,
    /// Peers that have joined, in the order of their names.
    pub peers: Vec<Peer>,
    /// The number of outgoing requests in flight.
    pub in_flight: usize,
    /// Messages received and decoded.
    pub received: u64,
    /// Messages passed to the transport.
    pub sent: u64,
    /// Everything that was dropped, refused or lost since the start, by reason. The reasons are the
    /// fields of [`Counters`](zmesh_mesh::Counters) and of
    /// [`transport::Counters`](zmesh_transport::transport::Counters).
    pub drops: BTreeMap<String, u64>,
}

/// Everything that a node reports: its [`Status`], and further details.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Overview {
    /// The node's status.
    #[serde(flatten)]
    pub status: Status,
    /// Configured addresses that have no link, with the reasons.
    #[serde(default)]
    pub unlinked: Vec<Unlinked>,
    /// Cumulative latencies since the start: `handler`, and with replicas `commit` and `sync`.
    #[serde(default)]
    pub latencies: BTreeMap<String, Latency>,
    /// How full the store is, according to the node's replica. `None` if the node has no running
    /// replica of the store.
    #[serde(default)]
    pub store: Option<StoreStatus>,
    /// How far the node's wall clock is ahead of the cluster's time, in milliseconds; negative if it
    /// is behind. `None` if that is not known. See [`CLOCK_SKEW_MAX`](replica::CLOCK_SKEW_MAX).
    #[serde(default)]
    pub clock_skew_ms: Option<i64>,
    /// The node's links to other sites.
    #[serde(flatten)]
    pub sites: Sites,
    /// The nodes that it reaches without a direct link, in the order of their names.
    #[serde(default)]
    pub remote: Vec<RemoteNode>,
    /// The node's totals of published, received and lost messages.
    #[serde(default)]
    pub publications: Publications,
    /// Up to 100 subject patterns that the node serves, sorted.
    #[serde(default)]
    pub served: Vec<String>,
    /// The number of requests whose handler has returned an error or panicked, since the start.
    #[serde(default)]
    pub handler_errors: u64,
    /// The free bytes on the disk of the store's replica, as of the previous report.
    #[serde(default)]
    pub disk_free_bytes: Option<u64>,
    /// The access policy that the node applies. `None` if it reports none.
    #[serde(default)]
    pub policy: Option<PolicyStatus>,
    /// The background tasks that keep failing on this node. The JSON omits an empty list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failing_tasks: Vec<FailingTask>,
    /// What the replicated state uses. `None` unless the node is a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceStatus>,
    /// On a member: up to 100 credentials that expire within a week, soonest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expiring_credentials: Vec<crate::access::ExpiringCredential>,
    /// On a member: up to 100 join tokens that have the address of no member, or of only one of several.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stale_tokens: Vec<crate::access::StaleToken>,
    /// The TLS certificates of the node's ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<CertificateStatus>,
    /// On a member: the other members to which it has no link.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unlinked_members: Vec<NodeId>,
    /// The services, such as `kv` or `log0`, whose replica on this node makes no progress, because
    /// its disk or its thread has been blocked for seconds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stalled_replicas: Vec<String>,
    /// The services whose replica on this node has a leader, but has not caught up with it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lagging_replicas: Vec<String>,
    /// The traffic to each node with which it has a direct or a relayed link.
    #[serde(default)]
    pub links: BTreeMap<NodeId, LinkView>,
    /// Up to 100 workers that run in the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workers: Vec<WorkerStatus>,
    /// The number of attempts that its workers have ended since the start.
    #[serde(default)]
    pub attempts: u64,
}

/// A task that a leader runs in the background, and that has failed repeatedly or panicked. It is
/// listed until it succeeds or the node stops leading.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct FailingTask {
    /// The replicated service that the node leads, such as `kv` or `log0`.
    pub service: String,
    /// The task's name, such as `log maintenance`.
    pub task: String,
    /// The number of consecutive failures.
    pub failures: u32,
    /// The latest error. It may name a topic, so it is `None` for a caller whose rights are limited.
    pub error: Option<String>,
}

/// A node that is reached through a relay or a hub.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct RemoteNode {
    /// The node's name.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: String,
    /// The peer through which it is reached.
    pub via: NodeId,
    /// The number of relays, including `via`.
    pub hops: u8,
    /// The node's labels.
    pub labels: Labels,
    /// The number of requests in flight to the node.
    pub in_flight: usize,
    /// Why there is no direct link.
    #[serde(default)]
    pub reason: Option<zmesh_mesh::RelayReason>,
}

impl RemoteNode {
    /// Whether the node is behind a hub, and not behind a relay of this site.
    pub fn is_in_other_site(&self) -> bool {
        !self.labels.contains_key(zmesh_mesh::peers::IDENTITY_LABEL)
    }
}

/// How much of its capacity the store uses. See [`Usage`].
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StoreStatus {
    /// The number of keys.
    pub keys: u64,
    /// The size of the keys and values, as counted against the limit.
    pub bytes: u64,
    /// The limit.
    pub bytes_max: u64,
    /// The bytes beyond the limit that only locks, leased keys and queue consumers may use.
    pub reserve_bytes: u64,
    /// Whether the store rejects ordinary writes for lack of space, or is about to.
    pub is_full: bool,
    /// The eviction policy.
    pub eviction: Eviction,
    /// The number of keys that this replica has evicted since it started.
    pub evicted: u64,
    /// The number of keys that have an expiry.
    pub expiring: u64,
    /// The number of leases.
    pub leases: u64,
    /// The number of records that wait in the outbox.
    pub outbox_records: u64,
    /// The number of topics that do not accept what waits for them in the outbox.
    pub outbox_blocked_topics: u64,
    /// The number of Redis commands and scripts that have reached a limit of work or memory on this
    /// replica since it started.
    pub redis_limited: u64,
}

/// The count and total duration of an operation.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Latency {
    /// The number of operations.
    pub count: u64,
    /// Their total duration in seconds.
    pub seconds: f64,
    /// The count in each bucket of the latency metrics, not cumulative; the last is `+Inf`.
    #[serde(default)]
    pub buckets: [u64; 18],
}

/// One peer of a node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Peer {
    /// The peer's name.
    pub node: NodeId,
    /// The peer's incarnation.
    pub incarnation: String,
    /// The peer's address, if it listens.
    pub address: Option<Address>,
    /// Which side has dialed; both if there are two links.
    pub directions: Vec<Direction>,
    /// The peer's labels.
    pub labels: Labels,
    /// The number of requests in flight to the peer.
    pub in_flight: usize,
    /// The number of messages queued for the peer.
    pub queued: usize,
}

/// A point-in-time status of a replica.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "lowercase", tag = "phase")]
pub enum ReplicaStatus {
    /// The replica may have lost acknowledged writes, and waits until the other members have a
    /// leader.
    Doubtful,
    /// The replica is waiting for the other initial members.
    Forming {
        /// Members that have not been seen.
        missing: Vec<NodeId>,
    },
    /// The replica participates in its Raft group.
    Running(Box<Running>),
    /// The replica has stopped participating.
    Stopped(Stopped),
}

/// The status of a running replica.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Running {
    /// The replica's Raft role.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The first index retained in the Raft log.
    #[serde(default)]
    pub first_index: u64,
    /// The last index in the Raft log.
    pub last_index: u64,
    /// The number of entries in the Raft log.
    #[serde(default)]
    pub entries: u64,
    /// The highest index known to be committed.
    pub commit: u64,
    /// The highest index applied to the state machine.
    pub applied: u64,
    /// Voting members, in the order of their names.
    pub voters: Vec<NodeId>,
    /// Members that receive all entries but do not vote.
    pub learners: Vec<NodeId>,
    /// On a leader: the progress of the other members, in the order of their names. Empty
    /// elsewhere.
    pub followers: Vec<Follower>,
    /// On a leader: voters that are in sync, the leader among them, in the order of their names.
    /// Empty elsewhere.
    #[serde(default)]
    pub in_sync: Vec<NodeId>,
    /// On a leader: whether any voter is out of sync.
    #[serde(default)]
    pub under_replicated: bool,
    /// How long the Raft group has been continuously under-replicated, in milliseconds.
    #[serde(default)]
    pub under_replicated_ms: Option<u64>,
    /// How often a voter fell out of sync while this replica was leader, since the start.
    #[serde(default)]
    pub in_sync_shrinks: u64,
    /// How often a voter rejoined the in-sync set.
    #[serde(default)]
    pub in_sync_grows: u64,
    /// Writes with acknowledgement level `none` that were dropped here, since the start.
    #[serde(default)]
    pub unanswered_dropped: u64,
    /// Proposals waiting for a quorum.
    pub proposals_waiting: usize,
    /// Reads waiting for a quorum.
    pub reads_waiting: usize,
    /// Whether the disk has free space for more entries; if not, writes are refused.
    pub has_room: bool,
    /// The last index in the newest snapshot, if there is one.
    #[serde(default)]
    pub snapshot_index: Option<u64>,
    /// The size of that snapshot in bytes.
    #[serde(default)]
    pub snapshot_bytes: u64,
    /// Whether a snapshot is being written.
    #[serde(default)]
    pub snapshot_writing: bool,
    /// The number of snapshots written since the start.
    #[serde(default)]
    pub snapshots_taken: u64,
    /// The latest state divergence between members that this replica has detected.
    #[serde(default)]
    pub divergence: Option<Box<replica::Divergence>>,
    /// The first corruption that scrubbing the replica's files has found.
    #[serde(default)]
    pub damage: Option<Box<str>>,
}

/// A follower as its leader sees it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Follower {
    /// The follower's name.
    pub node: NodeId,
    /// The last index that the follower is known to have on disk.
    pub matched: u64,
    /// The number of entries that the follower is missing.
    pub lag: u64,
    /// The state of replication to the follower.
    pub state: FollowerState,
    /// Whether the follower was active within the last election timeout.
    pub active: bool,
}

/// Requests a peer's status.
///
/// # Errors
///
/// [`AskError`]; the request has no side effects.
///
/// # Cancel safety
///
/// Dropping the future changes nothing.
pub async fn ask(node: &Node, peer: &NodeId, within: Duration) -> Result<Status, AskError> {
    Ok(overview(node, peer, within).await?.status)
}

/// Requests a peer's full overview.
///
/// # Errors
///
/// [`AskError`]; the request has no side effects.
///
/// # Cancel safety
///
/// Dropping the future changes nothing.
pub async fn overview(node: &Node, peer: &NodeId, within: Duration) -> Result<Overview, AskError> {
    let answer = node.system_request(peer, SUBJECT, Bytes::new()).timeout(within).await?;
    serde_json::from_slice(&answer)
        .map_err(|error| AskError::Answer { peer: peer.clone(), reason: error.to_string() })
}

/// Why a status request failed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum AskError {
    /// The response is not a valid status.
    #[error("invalid status response from {peer}: {reason}")]
    Answer {
        /// The node that answered.
        peer: NodeId,
        /// The parse error.
        reason: String,
    },
    /// The request itself failed.
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl Status {
    /// The other members of this node's store, and whether it has a link to each.
    pub fn member_links(&self) -> impl Iterator<Item = (&NodeId, bool)> {
        let members =
            self.running().into_iter().flat_map(|it| it.voters.iter().chain(&it.learners));
        let others = members.filter(|member| **member != self.node);
        others.map(|member| (member, self.peers.iter().any(|peer| peer.node == *member)))
    }

    /// Like [`replicas`](Self::replicas), by name, and with the program's own state machines.
    pub fn services(&self) -> impl Iterator<Item = (&str, &ReplicaStatus)> {
        let own = self.machines.iter().map(|(name, replica)| (name.as_str(), replica));
        self.replicas().map(|(service, replica)| (service.name(), replica)).chain(own)
    }

    /// The status of each replica of the store and the log on the node, with its service.
    pub fn replicas(&self) -> impl Iterator<Item = (Service, &ReplicaStatus)> {
        let log = (0..).map(Service::Log).zip(&self.log);
        self.replica.iter().map(|store| (Service::Store, store)).chain(log)
    }

    /// The replica of the store, if it is running.
    pub fn running(&self) -> Option<&Running> {
        self.replica.as_ref().and_then(ReplicaStatus::running)
    }

    /// The newest [feature level](zmesh_replica::FEATURE_LEVEL) that the node understands.
    pub fn feature_level(&self) -> u32 {
        replica::understood(&self.labels)
    }

    /// The feature level that the members of the store have agreed on, according to this node.
    /// Every member supports that level.
    pub fn agreed_level(&self) -> u32 {
        replica::agreed(&self.labels, zmesh_client::kv::SERVICE)
    }

    /// The term in which the node claims to be leader, or `None` if it is not leading. If several
    /// nodes claim leadership, only the node with the highest term can still commit.
    pub fn leads_in(&self) -> Option<u64> {
        self.running().filter(|running| running.role == Role::Leader).map(|running| running.term)
    }

    /// The total of everything that was dropped, refused or lost.
    pub fn drops_total(&self) -> u64 {
        self.drops.values().sum()
    }
}

impl Peer {
    /// Whether the peer is at the other end of an uplink, as the hub or as the gateway.
    pub fn is_in_other_site(&self) -> bool {
        // A hub is the only peer that is dialed although its address is withheld.
        let is_hub = self.address.is_none() && self.directions.contains(&Direction::Upstream);
        is_hub || self.labels.contains_key(UPLINK_LABEL)
    }
}

impl From<Usage> for StoreStatus {
    fn from(usage: Usage) -> Self {
        let Usage { state, expiring, leases, evicted, reserve_bytes, is_full, eviction, .. } =
            usage;
        let keys = state.keys;
        let bytes = state.bytes;
        let bytes_max = state.limits.bytes_max;
        Self {
            keys,
            bytes,
            bytes_max,
            reserve_bytes,
            is_full,
            eviction,
            evicted,
            expiring,
            leases,
            ..Self::default()
        }
    }
}

impl ReplicaStatus {
    /// The details of the replica, if it is running.
    pub fn running(&self) -> Option<&Running> {
        match self {
            Self::Running(running) => Some(running),
            Self::Doubtful | Self::Forming { .. } | Self::Stopped(_) => None,
        }
    }
}
