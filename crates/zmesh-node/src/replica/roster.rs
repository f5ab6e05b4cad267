//! What a replica reports about the members and about its state hashes, as JSON.
//!
//! Pure.

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::member::{FollowerState, Role};

/// The members of a service, as seen by one replica. It is sent as JSON: fields may be added, but
/// are never renamed, removed or redefined.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Roster {
    /// The service.
    pub service: String,
    /// The node that answered.
    pub node: NodeId,
    /// The role of its replica.
    pub role: Role,
    /// The term of its replica.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The commit index of its replica.
    pub commit: u64,
    /// The members, sorted by name.
    pub members: Vec<RosterMember>,
}

/// One member.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct RosterMember {
    /// Its name.
    pub node: NodeId,
    /// The Raft id of its directory, 16 hexadecimal digits.
    pub raft_id: String,
    /// Whether it votes; otherwise it is a learner.
    pub voter: bool,
    /// Its replication progress. Only present for followers, and only in a response from the
    /// leader.
    #[serde(flatten)]
    pub progress: Option<RosterProgress>,
}

/// A member's replication progress, as seen by the leader.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct RosterProgress {
    /// The number of entries it is behind.
    pub lag: u64,
    /// Its replication state.
    pub state: FollowerState,
    /// Whether the leader has heard from it within the last election timeout.
    pub active: bool,
    /// The bytes received so far of a snapshot being sent to it; 0 if there is none.
    pub snapshot_bytes: u64,
    /// The size of that snapshot.
    pub snapshot_bytes_total: u64,
}

/// The newest state hashes of one replica. It is sent as JSON, like a [`Roster`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct HashReport {
    /// The node that answered.
    pub node: NodeId,
    /// The Raft id of its directory, 16 hexadecimal digits.
    pub raft_id: String,
    /// The highest log index that it has applied.
    pub applied: u64,
    /// The hashes at its newest marks, oldest first.
    pub hashes: Vec<HashAt>,
    /// Marks that were skipped because the state at the previous one was still being hashed.
    pub skipped: u64,
    /// The latest divergence it has detected.
    pub divergence: Option<Divergence>,
}

/// The hash of the state after one entry.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct HashAt {
    /// The log index of the entry.
    pub index: u64,
    /// Its term.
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

/// States that should be equal but differ.
#[derive(Clone, Debug, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
pub struct Divergence {
    /// The log index after which the states differ; they may have differed before.
    pub index: u64,
    /// The Raft ids of the members that differ from this replica, each with 16 hexadecimal digits.
    pub others: Vec<String>,
}
