//! What a replica reports about the members and about its state hashes, as JSON.
//!
//! Pure.

use serde::{Deserialize, Serialize};
use zmesh_base::NodeId;
use zmesh_base::member::{FollowerState, Role};

/// The members of a service, as seen by one replica. It is sent as JSON: fields may be added, but
/// are never renamed, removed or redefined.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Roster {
    /// The service.
    pub service: String,
    /// The node that answered.
    pub node: NodeId,
    /// The role of the responding replica.
    pub role: Role,
    /// The term of the responding replica.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The commit index of the responding replica.
    pub commit: u64,
    /// The members, sorted by name.
    pub members: Vec<RosterMember>,
}

/// A member in a [`Roster`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct RosterMember {
    /// The member's node id.
    pub node: NodeId,
    /// The Raft id of the member's data directory, as 16 hexadecimal digits.
    pub raft_id: String,
    /// Whether the member is a voter rather than a learner.
    pub voter: bool,
    /// The member's replication progress. Only present for followers, and only in a response from
    /// the leader.
    #[serde(flatten)]
    pub progress: Option<RosterProgress>,
}

/// A member's replication progress, as seen by the leader.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct RosterProgress {
    /// The number of entries by which the member lags the leader.
    pub lag: u64,
    /// The member's replication state.
    pub state: FollowerState,
    /// Whether the leader has heard from the member within the last election timeout.
    pub active: bool,
    /// The bytes that the member has received of a snapshot in transit; 0 if there is none.
    pub snapshot_bytes: u64,
    /// The size of that snapshot.
    pub snapshot_bytes_total: u64,
}

/// The newest state hashes of one replica. It is sent as JSON, like a [`Roster`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct HashReport {
    /// The node that answered.
    pub node: NodeId,
    /// The Raft id of the replica's data directory, as 16 hexadecimal digits.
    pub raft_id: String,
    /// The replica's applied index.
    pub applied: u64,
    /// The hashes at the most recent marks (log entries at which states are compared), oldest
    /// first.
    pub hashes: Vec<HashAt>,
    /// The number of marks skipped because the previous mark's state was still being hashed.
    pub skipped: u64,
    /// The latest divergence that the replica has detected.
    pub divergence: Option<Divergence>,
}

/// The hash of the state after one entry.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct HashAt {
    /// The log index of the entry.
    pub index: u64,
    /// The term of the entry.
    pub term: u64,
    /// FNV-1a over the bytes of the snapshot of that state, 16 hex digits.
    pub hash: String,
    /// How many bytes were hashed.
    pub bytes: u64,
}

impl Roster {
    /// Returns the member with this name.
    pub fn member(&self, node: &NodeId) -> Option<&RosterMember> {
        self.members.iter().find(|member| member.node == *node)
    }
}

/// A mismatch between the states of replicas at the same log index.
#[derive(Clone, Debug, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
pub struct Divergence {
    /// The log index after which the states differ; they may have differed before.
    pub index: u64,
    /// The Raft ids of the members that differ from this replica, each with 16 hexadecimal digits.
    pub others: Vec<String>,
}
