//! What a driver needs from the node that it runs on.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::handle::Leadership;
use crate::account::{StateAccount, StatePlan};
use crate::core::LeaderCandidates;
use crate::id::{Incarnation, NodeId};
use crate::memory::Budget;

/// One replica's access to its node and to that node's peers. No method blocks.
pub trait NodeAccess {
    /// What the node grants the replica.
    fn resources(&self) -> Resources;

    /// The wall clock, in milliseconds since the Unix epoch.
    fn wall_ms(&self) -> u64;

    /// Whether the node has stopped.
    fn is_stopped(&self) -> bool;

    /// Sends a frame to the replica on another node. Returns whether it was queued.
    fn send(&self, to: &NodeId, frame: Bytes) -> bool;

    /// Notifies the node that the replica waits for its disk, for at most this long.
    fn expect_pause(&self, at_most: Duration);

    /// What a connected node announces, if its directory belongs to `cluster`.
    fn announced_by(&self, node: &NodeId, cluster: &str) -> Option<AnnouncedReplica>;

    /// The feature levels that the connected replicas support, by Raft id. They include those that
    /// are still forming their cluster.
    fn announced_levels(&self) -> BTreeMap<u64, u32>;

    /// Whether a connected node announces that its directory belongs, or belonged, to a member.
    fn was_member(&self, node: &NodeId) -> bool;

    /// The memory that a connected node announces for replicated state.
    fn plan_of(&self, node: &NodeId) -> Option<StatePlan>;

    /// The connected nodes that should lead rather than this one.
    fn preferred_leaders(&self) -> Vec<NodeId>;

    /// The voters over which the leaders of the Raft groups spread, or `None` if this replica's
    /// leadership stays where it is.
    fn leader_candidates(&self, voters: &[NodeId]) -> Option<LeaderCandidates>;

    /// Announces that this replica's directory belongs to a member.
    fn announce_member(&self);

    /// Announces the feature level that the members have agreed on.
    fn announce_agreed(&self, level: u32);

    /// Announces an applied log index.
    fn announce_applied(&self, index: u64);

    /// Announces a change of role, term or leader, and publishes it on the driver's
    /// [handle](super::handle::DriverHandle::set_leadership).
    fn announce_leadership(&self, leadership: Leadership);
}

/// What a node grants one of its replicas.
#[derive(Debug)]
pub struct Resources {
    /// The incarnation of the node.
    pub incarnation: Incarnation,
    /// The largest frame that can be sent.
    pub frame_bytes_max: usize,
    /// The bytes of proposals, or of frames, that the replica may queue.
    pub replication_bytes_max: usize,
    /// The budget for large responses.
    pub responses: Budget,
    /// The account of the node's replicated state.
    pub account: StateAccount,
}

/// What a node announces about its replica.
#[derive(Clone, Copy, Debug)]
pub struct AnnouncedReplica {
    /// The Raft id of its directory.
    pub raft_id: u64,
    /// The newest feature level that it supports.
    pub level: u32,
}
