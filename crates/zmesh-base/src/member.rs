//! Feature levels and roles of replicas, which clients need as well.
//!
//! Pure.

/// What a replica is at present.
#[derive(
    Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd, serde::Deserialize, serde::Serialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// It asks to become leader.
    Candidate,
    /// It follows a leader, or waits for one.
    Follower,
    /// It leads.
    Leader,
}

/// How a leader treats a follower.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum FollowerState {
    /// One message at a time, to find out where its log ends.
    Probing,
    /// Everything that fits into its window.
    Replicating,
    /// It waits for a snapshot.
    Snapshot,
}

/// The feature level that members have before they agree on another: that of the first release.
pub const LEVEL_MIN: u32 = 1;
/// The newest feature level that this build understands. It takes neither entries nor snapshots of
/// members that have agreed on more, rather than misunderstand them.
pub const LEVEL_MAX: u32 = 3;
