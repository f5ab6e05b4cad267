//! What a replica reports about the members and about its state hashes, as JSON.
//!
//! Pure.

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::member::{FollowerState, Role};

/// The members of a service, as one replica knows them. It is sent as JSON: fields may be added, but none is
/// renamed, removed or given another meaning.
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
    /// The node that leads, if known.
    pub leader: Option<NodeId>,
    /// The highest log index that it knows to be committed.
    pub commit: u64,
    /// The members, sorted by name.
    pub members: Vec<RosterMember>,
}

/// One member.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct RosterMember {
    /// Its name.
    pub node: NodeId,
    /// The raft id of its directory, 16 hexadecimal digits.
    pub raft_id: String,
    /// Whether it votes; otherwise it is a learner.
    pub voter: bool,
    /// How far it is; only if the leader has answered, and for other members than the leader.
    #[serde(flatten)]
    pub progress: Option<RosterProgress>,
}

/// How far a member is, as the leader sees it.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct RosterProgress {
    /// How many entries it lacks.
    pub lag: u64,
    /// What the leader sends it.
    pub state: FollowerState,
    /// Whether the leader has heard from it within the last election timeout.
    pub active: bool,
    /// How many bytes of a snapshot that is being sent to it have arrived; 0 if there is none.
    pub snapshot_bytes: u64,
    /// The size of that snapshot.
    pub snapshot_bytes_total: u64,
}

/// The newest state hashes of one replica. It is sent as JSON, like a [`Roster`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct HashReport {
    /// The node that answered.
    pub node: NodeId,
    /// The raft id of its directory, 16 hexadecimal digits.
    pub raft_id: String,
    /// The highest log index that it has applied.
    pub applied: u64,
    /// The hashes at its newest marks, oldest first.
    pub hashes: Vec<HashAt>,
    /// Marks that were skipped because the state at the previous one was still being hashed.
    pub skipped: u64,
    /// The newest difference that it has found.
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
    /// The member of this name.
    pub fn member(&self, node: &NodeId) -> Option<&RosterMember> {
        self.members.iter().find(|member| member.node == *node)
    }
}

/// States that should be equal but differ.
#[derive(Clone, Debug, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
pub struct Divergence {
    /// The log index after which the states differ; they may have differed before.
    pub index: u64,
    /// The raft ids of the members that differ from this replica, each with 16 hexadecimal digits.
    pub others: Vec<String>,
}
