//! The initial state of a replica's core.
//!
//! Pure.

use super::disk::store::SharedLog;
use super::options::Options;
use crate::consensus;
use crate::consensus::membership::Bootstrap;
use crate::id::Incarnation;
use crate::time::Time;
use crate::wal;

/// The inputs from which a core is created.
#[derive(Debug)]
pub struct Setup<M, L = SharedLog> {
    /// Raft id of this replica.
    pub raft_id: u64,
    /// The incarnation of the node.
    pub incarnation: Incarnation,
    /// The initial members of the cluster.
    pub bootstrap: Bootstrap,
    /// The snapshot that the machine was restored from, if any.
    pub snapshot: Option<consensus::Snapshot>,
    /// Older snapshots on disk, in order; the log has all entries after each of them.
    pub older_snapshots: Vec<wal::Point>,
    /// Term, vote and commit index on disk.
    pub hard_state: wal::HardState,
    /// The entries on disk.
    pub log: L,
    /// The state machine, restored from the snapshot or empty. Later entries are replayed.
    pub machine: M,
    /// Timeouts and limits.
    pub options: Options,
    /// The source of random election timeouts.
    pub rng: fastrand::Rng,
    /// The current time at startup.
    pub now: Time,
}
