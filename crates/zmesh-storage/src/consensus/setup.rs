//! Startup parameters and errors of the Raft layer.
//!
//! Pure.

use super::membership::Bootstrap;
use super::options::{InvalidOptions, Options};
use super::snapshot::Snapshot;
use super::storage::Log;
use crate::id::Incarnation;
use crate::time::Time;
use crate::wal;

/// The initial state and configuration of a replica.
#[derive(Debug)]
pub struct Setup<L> {
    /// Raft id of this replica.
    pub raft_id: u64,
    /// The node's incarnation, which makes read round contexts unique across restarts.
    pub incarnation: Incarnation,
    /// The initial members of the cluster.
    pub bootstrap: Bootstrap,
    /// Term, vote and commit index on disk.
    pub hard_state: wal::HardState,
    /// The snapshot that the state machine starts from; `None` for the state at
    /// [`Bootstrap::INDEX`].
    pub snapshot: Option<Snapshot>,
    /// The entries on disk. They must follow the snapshot, or the bootstrap entry, without a gap.
    pub log: L,
    /// Timeouts and limits.
    pub options: Options,
    /// The source of random election timeouts.
    pub rng: fastrand::Rng,
    /// The current time.
    pub now: Time,
}

impl<L: Log> Setup<L> {
    /// The point that the state machine starts from, if the options and the stored state are valid.
    pub(super) fn checked_start(&self) -> Result<wal::Point, StartError> {
        self.options.check()?;
        if self.raft_id == 0 {
            return Err(StartError::Inconsistent { what: "raft id 0" });
        }
        let bootstrap = wal::Point { index: Bootstrap::INDEX, term: Bootstrap::TERM };
        let start = self.snapshot.as_ref().map_or(bootstrap, |snapshot| snapshot.point);
        let first = self.log.first_index();
        let last = self.log.last_index();
        if first > start.index + 1 || self.log.term(start.index) != Some(start.term) {
            return Err(StartError::Inconsistent {
                what: "log does not reach back to the snapshot or the bootstrap",
            });
        }
        if self.hard_state.term < start.term || self.hard_state.commit > last {
            return Err(StartError::Inconsistent {
                what: "hard state is inconsistent with the log",
            });
        }
        Ok(start)
    }
}

pub(super) fn raft_config(raft_id: u64, applied: u64, options: &Options) -> raft::Config {
    raft::Config {
        id: raft_id,
        applied,
        heartbeat_tick: options.heartbeat_ticks(),
        election_tick: options.election_ticks_min(),
        min_election_tick: options.election_ticks_min(),
        max_election_tick: options.election_ticks_max(),
        check_quorum: true,
        pre_vote: true,
        read_only_option: raft::ReadOnlyOption::Safe,
        skip_bcast_commit: true,
        max_inflight_msgs: options.inflight_messages_max,
        max_size_per_msg: options.message_bytes_max,
        max_uncommitted_size: options.uncommitted_bytes_max,
        max_committed_size_per_ready: COMMITTED_BYTES_MAX,
        ..raft::Config::default()
    }
}

/// Maximum bytes of committed entries in one output. A starting replica replays its log in steps of
/// this size.
const COMMITTED_BYTES_MAX: u64 = 1024 * 1024;

/// Why a replica cannot start.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The data on disk is inconsistent.
    #[error("{what}")]
    Inconsistent {
        /// The inconsistency.
        what: &'static str,
    },
    /// The options violate a constraint.
    #[error(transparent)]
    Options(#[from] InvalidOptions),
    /// The `raft` crate rejected the configuration.
    #[error("raft refused to start: {reason}")]
    Raft {
        /// The error from the `raft` crate.
        reason: String,
    },
}
