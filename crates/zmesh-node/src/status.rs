//! What a node tells about itself: the answer to the system request `_mesh.status`.
//!
//! The answer is JSON, so that a client in any language, or a person with a packet dump, reads it
//! without our types. Its fields are a promise of their own, apart from the structs they are taken
//! from: a field may be added, none is renamed, removed or given another meaning.
//!
//! Pure apart from asking the node and the replica, which answer from memory.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::node::{Direction, Node, RequestError, Unlinked};
use crate::protocol::system::Labels;
use crate::replica::{self, FollowerState, Role, Stopped};
use crate::transport::{Address, Kind};

mod answer;
#[cfg(feature = "replica")]
mod replicas;

pub(crate) use answer::introduce;
#[cfg(feature = "replica")]
pub use replicas::serve;

/// The subject of the request; its payload is ignored.
pub const SUBJECT: &str = "_mesh.status";

/// What only the program knows that runs the node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Build {
    /// Version of zmesh.
    pub version: String,
    /// Version of libzmq as linked.
    pub libzmq: String,
    /// Whether libzmq could encrypt links. Whether it does is [`Status::encrypted`].
    pub curve: bool,
    /// Whether the node was allowed to listen, unencrypted, where other machines can reach it.
    pub insecure: bool,
    /// What moves its messages.
    #[serde(default)]
    pub transport: Kind,
    /// Whether it answers reads alone for a time when it leads, and trusts the members' clocks for
    /// that.
    #[serde(default)]
    pub read_leases: bool,
    /// When writes of the replica reach the disk: `always` is before they are acknowledged, with
    /// `interval` and `never` a power cut may take acknowledged writes back. None without a
    /// replica.
    pub sync: Option<String>,
}

/// A node at one moment.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Status {
    /// Its name.
    pub node: NodeId,
    /// Its incarnation, 16 hexadecimal digits; random at each start.
    pub incarnation: String,
    /// The mesh it belongs to.
    pub cluster: String,
    /// Where it can be dialed, if it listens.
    pub address: Option<Address>,
    /// Its labels; names that begin with `_` belong to the system.
    pub labels: Labels,
    /// Seconds since it started.
    pub uptime_seconds: f64,
    /// Whether links are encrypted.
    pub encrypted: bool,
    /// What it is made of.
    #[serde(flatten)]
    pub build: Build,
    /// The replica of the key-value store; none if the node runs none.
    pub replica: Option<ReplicaStatus>,
    /// The replicas of the log, by group; empty if the node runs none.
    #[serde(default)]
    pub log: Vec<ReplicaStatus>,
    /// Peers that have joined, in the order of their names.
    pub peers: Vec<Peer>,
    /// Its requests that are not answered yet.
    pub in_flight: usize,
    /// Envelopes received and understood.
    pub received: u64,
    /// Envelopes handed to the transport.
    pub sent: u64,
    /// Everything that was dropped, refused or lost since the start, by reason. The reasons are the
    /// fields of [`Counters`](crate::node::Counters) and of
    /// [`transport::Counters`](crate::transport::Counters).
    pub drops: BTreeMap<String, u64>,
}

/// Everything that a node tells: its [`Status`], and what was added later.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Overview {
    /// How it is.
    #[serde(flatten)]
    pub status: Status,
    /// Addresses that it was given and has no link to, and why.
    #[serde(default)]
    pub unlinked: Vec<Unlinked>,
    /// How long its work took since the start: `handler`, and with replicas `commit` and `sync`.
    #[serde(default)]
    pub latencies: BTreeMap<String, Latency>,
}

/// How often something was done, and how long that took in all.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Latency {
    /// How often.
    pub count: u64,
    /// All times together.
    pub seconds: f64,
}

/// One peer of a node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Peer {
    /// Its name.
    pub node: NodeId,
    /// Its incarnation.
    pub incarnation: String,
    /// Where it can be dialed, if it listens.
    pub address: Option<Address>,
    /// Which side has dialed; both if there are two links.
    pub directions: Vec<Direction>,
    /// Its labels.
    pub labels: Labels,
    /// Requests to it that it has not answered.
    pub in_flight: usize,
    /// Messages that wait in the queue to it.
    pub queued: usize,
}

/// A replica at one moment.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "lowercase", tag = "phase")]
pub enum ReplicaStatus {
    /// It may have lost writes that it had confirmed, and waits until the others have a leader.
    Doubtful,
    /// It waits for the other initial members.
    Forming {
        /// Members that have not been seen.
        missing: Vec<NodeId>,
    },
    /// It takes part.
    Running(Box<Running>),
    /// It does not take part.
    Stopped(Stopped),
}

/// A replica that takes part.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub struct Running {
    /// What it is.
    pub role: Role,
    /// The present term.
    pub term: u64,
    /// The node that leads, if known.
    pub leader: Option<NodeId>,
    /// The first index that its log still has.
    #[serde(default)]
    pub first_index: u64,
    /// The last index of its log.
    pub last_index: u64,
    /// Entries that its log has.
    #[serde(default)]
    pub entries: u64,
    /// The highest index known to be committed.
    pub commit: u64,
    /// The highest index that the machine has seen.
    pub applied: u64,
    /// Voting members, in the order of their names.
    pub voters: Vec<NodeId>,
    /// Members that receive everything and decide nothing.
    pub learners: Vec<NodeId>,
    /// On a leader: how far the others are, in the order of their names. Empty elsewhere.
    pub followers: Vec<Follower>,
    /// On a leader: voters that are in sync, the leader among them, in the order of their names.
    /// Empty elsewhere.
    #[serde(default)]
    pub in_sync: Vec<NodeId>,
    /// On a leader: whether there are voters that are not.
    #[serde(default)]
    pub under_replicated: bool,
    /// For how many milliseconds there have been such voters, without a break.
    #[serde(default)]
    pub under_replicated_ms: Option<u64>,
    /// How often a voter fell out of sync while this replica led, since the start.
    #[serde(default)]
    pub in_sync_shrinks: u64,
    /// How often one came into sync again.
    #[serde(default)]
    pub in_sync_grows: u64,
    /// Writes of the level `none` that came here and got no further, since the start.
    #[serde(default)]
    pub unanswered_dropped: u64,
    /// Proposals that wait for the quorum.
    pub proposals_waiting: usize,
    /// Reads that wait for the quorum.
    pub reads_waiting: usize,
    /// Whether the disk has room for more entries; without it, writes are refused.
    pub has_room: bool,
    /// The last index in its newest snapshot, if it has one.
    #[serde(default)]
    pub snapshot_index: Option<u64>,
    /// Bytes of that.
    #[serde(default)]
    pub snapshot_bytes: u64,
    /// Whether one is being written.
    #[serde(default)]
    pub snapshot_writing: bool,
    /// How many were written since the start.
    #[serde(default)]
    pub snapshots_taken: u64,
    /// The newest difference between the states of the members that this one has found.
    #[serde(default)]
    pub divergence: Option<Box<replica::Divergence>>,
    /// The first damage that reading its files again has found.
    #[serde(default)]
    pub damage: Option<Box<str>>,
}

/// A follower as its leader sees it.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Follower {
    /// Its name.
    pub node: NodeId,
    /// The last index it is known to have on disk.
    pub matched: u64,
    /// Entries it does not have.
    pub lag: u64,
    /// What is done about it.
    pub state: FollowerState,
    /// Whether it was heard of within the last election timeout.
    pub active: bool,
}

/// Asks a peer for its status.
///
/// # Errors
///
/// [`AskError`]; asking changes nothing.
///
/// # Cancel safety
///
/// Dropping the future changes nothing.
pub async fn ask(node: &Node, peer: &NodeId, within: Duration) -> Result<Status, AskError> {
    Ok(overview(node, peer, within).await?.status)
}

/// Asks a peer for everything that it tells. A node of an earlier release tells less.
///
/// # Errors
///
/// [`AskError`]; asking changes nothing.
///
/// # Cancel safety
///
/// Dropping the future changes nothing.
pub async fn overview(node: &Node, peer: &NodeId, within: Duration) -> Result<Overview, AskError> {
    let answer = node.system_request(peer, SUBJECT, Bytes::new()).timeout(within).await?;
    serde_json::from_slice(&answer)
        .map_err(|error| AskError::Answer { peer: peer.clone(), reason: error.to_string() })
}

/// Why there is no status of a peer.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum AskError {
    /// What came back is no status.
    #[error("the answer of {peer} is no status: {reason}")]
    Answer {
        /// The node that answered.
        peer: NodeId,
        /// What is wrong with it.
        reason: String,
    },
    /// No answer came back.
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl Status {
    /// The replica of the store, if it takes part.
    pub fn running(&self) -> Option<&Running> {
        self.replica.as_ref().and_then(ReplicaStatus::running)
    }

    /// The newest [feature level](replica::FEATURE_LEVEL) that the node understands.
    pub fn feature_level(&self) -> u32 {
        replica::understood(&self.labels)
    }

    /// The feature level that the members of the store have agreed on, by the account of this one: one
    /// that all of them understand.
    pub fn agreed_level(&self) -> u32 {
        replica::agreed(&self.labels, crate::kv::SERVICE)
    }

    /// The term in which it leads, if it does by its own account. Of several that claim to lead,
    /// only the one with the highest term can still have anything committed.
    pub fn leads_in(&self) -> Option<u64> {
        self.running().filter(|running| running.role == Role::Leader).map(|running| running.term)
    }

    /// Everything that was dropped, refused or lost, together.
    pub fn drops_total(&self) -> u64 {
        self.drops.values().sum()
    }
}

impl ReplicaStatus {
    /// More about it, if it takes part.
    pub fn running(&self) -> Option<&Running> {
        match self {
            Self::Running(running) => Some(running),
            Self::Doubtful | Self::Forming { .. } | Self::Stopped(_) => None,
        }
    }
}
