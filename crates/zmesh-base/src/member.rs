//! Roles of replicas, which clients need as well.
//!
//! Pure.

/// A replica's current Raft role.
#[derive(
    Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd, serde::Deserialize, serde::Serialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The replica is campaigning to become leader.
    Candidate,
    /// The replica follows a leader, or is waiting for one.
    Follower,
    /// The replica is the leader.
    Leader,
}

/// A follower's replication state, as tracked by the leader.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FollowerState {
    /// The leader sends one message at a time to find where the follower's log ends.
    Probing,
    /// The leader streams entries, up to the in-flight window.
    Replicating,
    /// The follower is waiting for a snapshot.
    Snapshot,
}
