//! When a disk that is nearly full, or full, refuses writes.
//!
//! Freeing space takes space: for a command, for a snapshot, and for relocating the records that
//! stay. So commands stop in the order of their [use](DiskUse) of the disk:
//!
//! 1. Retained records stop when only the node's reserve is left.
//! 2. Other commands stop when no further segment can be allocated: the disk is full.
//! 3. Commands that free space continue in the remainder of the last segment. When that is used up and
//!    no snapshot can free space, they get a further segment from the reserve.
//!
//! For example, the store needs 40 MiB for a snapshot. The log needs 4 MiB for one, and 16 MiB for
//! relocation. The node's reserve is the sum, 60 MiB. New segments must leave 40 MiB of it free:
//!
//! ```text
//! free space  append to a topic  set a key  delete a topic
//! 100 MiB     accepted           accepted   accepted
//! 50 MiB      refused            accepted   accepted        stage 1
//! 40 MiB      refused            refused    accepted        stages 2 and 3
//! ```
//!
//! The table ignores the space that is left in the segments which are already allocated.
//!
//! A write needs space on a quorum. A leader whose own disk is full asks the followers for theirs,
//! and holds writes back while leadership may still move to one that has space.
//!
//! Pure. A core without an account knows only the second stage.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;

use super::Core;
use super::snapshots::{DiskPressure, LOW_BYTES};
use crate::account::{AccountTotals, DiskUse, ReplicaUse, StatePart};
use crate::consensus::Log;
use crate::error::ReplicaError;
use crate::machine::StateMachine;
use crate::time::Time;
use crate::wal::WalSpace;

/// The part of the remainder that is kept for elections, and the part that ticks leave for commands.
const ELECTION_BYTES: u64 = 16 << 10;
const COMMAND_BYTES: u64 = 48 << 10;
/// What segments leave free beside the largest snapshot, since a received one may be larger, and
/// installing it starts a segment.
const INSTALL_BYTES: u64 = 1 << 20;
/// The part of the reserve that its file leaves free, and that another program can take.
const UNALLOCATED_BYTES: u64 = 2 << 20;
/// A relocation is ahead of the oldest record by less than one of this many parts of the log.
const STRIPE_PARTS: u64 = 128;
/// A follower counts on one of this many parts of the spare space, which all Raft groups share.
const SHARED_PARTS: u64 = 8;
/// The reserve is computed anew once entries have taken one of this many parts of the free space.
const BURST_PARTS: u64 = 16;
/// How often the free space is measured while records are kept on the disk or space is short, and
/// otherwise.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_MEASURE_INTERVAL: Duration = Duration::from_secs(10);

/// What a leader can do about disks that are nearly full.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskShortage {
    /// Whether any member should give disk space back, even if that takes a lot of rewriting.
    pub is_short: bool,
    /// Whether a follower with a full disk cannot catch up until all records have been relocated.
    pub awaits_relocation: bool,
    /// Whether the local disk has no space for more entries.
    pub is_full: bool,
    /// Whether the last snapshot did not fit.
    pub lacks_snapshot_space: bool,
    /// The index of the snapshot that is being written.
    pub snapshot_in_progress: Option<u64>,
}

/// Whether the local disk has space for more entries.
#[derive(Debug, Default)]
pub(super) struct FreeSpace {
    is_full: bool,
    /// The time until which a leader with a full disk waits for the followers to report their free
    /// space.
    reports_deadline: Time,
    wal: WalSpace,
    /// Whether the state machine keeps records in the log.
    holds_records: bool,
    /// The space that the node's replicas need in order to shrink.
    reserve: u64,
    /// The part of the reserve that no segment may take, so that any replica can write a snapshot.
    snapshot_reserve: u64,
    /// Whether any replica of the node has little more than the reserve left.
    is_node_low: bool,
    /// Whether records were refused at the last observation.
    was_low: bool,
    /// When the free space was last measured.
    measured: Option<Time>,
    /// The size of a command that would free space and did not fit, until the remainder has grown.
    refused_bytes: AtomicU64,
}

impl FreeSpace {
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Whether only the reserve is left for the records of this state machine.
    pub(super) fn refuses_records(&self) -> bool {
        self.holds_records && self.spare() == Some(0)
    }

    /// Whether the last segment still accepts entries, so that no write waits for space.
    pub(super) fn takes_entries(&self) -> bool {
        self.wal.remainder > 0
    }

    /// Whether entries of this size take so much of the disk that the reserve may be too small by now.
    /// The reserve holds a snapshot, so measuring the state costs little beside writing these entries.
    pub(super) fn is_outrun_by(&self, bytes: u64) -> bool {
        self.wal.free.is_some_and(|free| bytes > free.max(self.reserve) / BURST_PARTS)
    }

    /// The space beyond the reserve, if it is known.
    fn spare(&self) -> Option<u64> {
        let WalSpace { free, remainder, allocatable, .. } = self.wal;
        // The remainder is allocated already, so the file system does not report it as free.
        let unreserved = free?.saturating_add(remainder).saturating_sub(self.reserve);
        Some(unreserved.min(allocatable.saturating_add(remainder)))
    }

    /// The bytes of entries that a full disk still accepts.
    fn remainder(&self) -> u64 {
        self.wal.remainder.saturating_sub(ELECTION_BYTES)
    }

    /// The bytes of entries that are sure to fit. Space for more is allocated before they are
    /// accepted.
    fn allowance(&self) -> u64 {
        let WalSpace { free, allocatable, .. } = self.wal;
        let spare = free.map_or(u64::MAX, |it| it.saturating_sub(self.reserve).min(allocatable));
        self.remainder() + if self.is_full { 0 } else { spare / SHARED_PARTS }
    }

    /// Refuses an entry that the local disk cannot take.
    pub(super) fn check(&self) -> Result<(), ReplicaError> {
        if self.is_full { Err(ReplicaError::NoSpace) } else { Ok(()) }
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Sets whether the disk has free space for more entries. While it has none, entries from a
    /// leader are dropped, and proposals are rejected unless leadership moves to a member with free
    /// space. The remaining space is reserved for writes already in progress, because a write that
    /// does not fit would block every later vote.
    pub fn set_room(&mut self, has_space: bool) {
        let was_full = std::mem::replace(&mut self.space.is_full, !has_space);
        self.snapshots.set_full(!has_space);
        self.consensus.set_room(has_space);
        if has_space && was_full {
            tracing::info!("disk space is available again: accepting writes");
        } else if !has_space && !was_full {
            tracing::warn!("no space left for the log: rejecting writes");
            self.request_space_reports();
        }
    }

    /// Passes in the space of the WAL. Returns the node's reserve, and whether the free space is to
    /// be measured again.
    pub(crate) fn observe_space(&mut self, wal: WalSpace) -> (u64, bool) {
        if !self.accounting.is_enabled() {
            return (0, false);
        }
        let space = &mut self.space;
        if wal.remainder > std::mem::replace(&mut space.wal, wal).remainder {
            *space.refused_bytes.get_mut() = 0;
        }
        let is_low = space.refuses_records();
        match (std::mem::replace(&mut space.was_low, is_low), is_low) {
            (false, true) => tracing::warn!(
                reserve = space.reserve,
                "the disk is nearly full: rejecting records; trim or delete topics"
            ),
            (true, false) => tracing::info!("disk space is available again: accepting records"),
            (false, false) | (true, true) => {}
        }
        self.consensus.set_reserve(is_low, space.allowance());
        let is_urgent = space.is_node_low || self.machine.log_floor().is_some();
        let interval = if is_urgent { MEASURE_INTERVAL } else { IDLE_MEASURE_INTERVAL };
        let is_due =
            space.measured.is_none_or(|at| wal.free.is_some() && at + interval <= self.now);
        if is_due {
            space.measured = Some(self.now);
        }
        (self.space.reserve.max(self.snapshot_reserve()), is_due)
    }

    /// The disk space that segments must leave free. A burst of writes outruns the measurements of
    /// the account, so this replica's own part is computed anew.
    pub(crate) fn snapshot_reserve(&self) -> u64 {
        if !self.accounting.is_enabled() {
            return self.next_snapshot_bytes_max();
        }
        self.own_snapshot_reserve().max(self.space.snapshot_reserve)
    }

    /// The space for this replica's next snapshot, with its margins.
    fn own_snapshot_reserve(&self) -> u64 {
        let margin = match self.accounting.footprint().log_bytes {
            Some(_) => 0,
            // The last segment counts twice: it enlarges the snapshot, and stays beside it.
            None => 2 * (self.space.wal.segment / 8) + UNALLOCATED_BYTES,
        };
        self.next_snapshot_bytes_max() + INSTALL_BYTES + margin
    }

    /// The space that the WAL must allocate before the leader's entries are accepted.
    pub(crate) fn awaited_bytes(&self) -> u64 {
        match self.consensus.dropped_bytes() {
            0 => 0,
            bytes => bytes + ELECTION_BYTES + COMMAND_BYTES,
        }
    }

    /// The space that the WAL must allocate even from the reserve, given the size of a write that is
    /// `blocked`. While a snapshot can free space instead, that is none.
    pub(crate) fn essential_bytes(&self, blocked: Option<u64>) -> u64 {
        let is_covered = self.snapshots.covers(self.applier.index());
        if !self.accounting.is_enabled() || !(is_covered || self.snapshots.does_not_fit(self.now)) {
            return 0;
        }
        match blocked {
            Some(bytes) => bytes + ELECTION_BYTES + COMMAND_BYTES,
            None if self.is_leader() => {
                let refused = self.space.refused_bytes.load(Ordering::Relaxed);
                // Once the history is dropped, a snapshot may fit after all.
                let has_history = self.accounting.footprint().get(StatePart::History) > 0;
                let waits = has_history && self.snapshots.has_just_failed(self.now);
                // Ticks must not use up a disk on which no snapshot frees their entries.
                let usual = if is_covered { 2 * COMMAND_BYTES } else { COMMAND_BYTES / 2 };
                ELECTION_BYTES + usual + if waits { 0 } else { refused }
            }
            None => 0,
        }
    }

    pub(crate) fn shortage(&self) -> DiskShortage {
        DiskShortage {
            is_short: self.space.is_node_low || self.consensus.is_any_low(),
            awaits_relocation: self.awaits_relocation(),
            is_full: self.space.is_full,
            lacks_snapshot_space: self.snapshots.was_refused(),
            snapshot_in_progress: self.snapshots.in_progress(),
        }
    }

    /// This replica's part of the node's reserve.
    pub(super) fn disk_needs(&mut self) -> ReplicaUse {
        let step = self.measure_relocation();
        let log = self.accounting.footprint().log_bytes;
        let segment = self.space.wal.segment;
        let snapshot = self.own_snapshot_reserve();
        // Only whole segments are freed, and all Raft groups may relocate concurrently.
        let working = log.map_or(0, |log| step + log / STRIPE_PARTS + log.min(segment * 3 / 2));
        ReplicaUse {
            disk_reserve: snapshot + working,
            snapshot_reserve: snapshot,
            disk_spare: if self.space.is_full { Some(0) } else { self.space.spare() },
            ..ReplicaUse::default()
        }
    }

    pub(super) fn observe_reserve(&mut self, totals: &AccountTotals) {
        debug_assert!(
            totals.snapshot_reserve <= totals.disk_reserve,
            "a snapshot must fit the reserve"
        );
        let log_bytes = self.accounting.footprint().log_bytes;
        self.space.reserve = totals.disk_reserve;
        self.space.snapshot_reserve = totals.snapshot_reserve;
        self.space.is_node_low = totals.disk_spare.is_some_and(|spare| spare < LOW_BYTES);
        self.space.holds_records = log_bytes.is_some();
        self.consensus.set_held_bytes(log_bytes.unwrap_or(0));
        let state_bytes =
            StatePart::ALL.iter().map(|it| self.accounting.footprint().get(*it)).sum();
        self.snapshots.set_pressure(DiskPressure {
            log_bytes,
            state_bytes,
            spare: totals.disk_spare,
            is_follower_full: self.is_leader() && self.consensus.is_any_full(),
            stranded: self.consensus.stranded_index(),
        });
    }

    /// Refuses a command for which too few disks have space.
    pub(super) fn check_space(&self, command: &Bytes) -> Result<(), ReplicaError> {
        let bytes = (self.proposals.bytes() + command.len()) as u64;
        let is_low = self.space.spare().is_some_and(|spare| spare < bytes + COMMAND_BYTES);
        if !(is_low || self.space.is_full() || self.consensus.is_any_low()) {
            return Ok(());
        }
        let usable = self.space.wal.allocatable.max(self.space.remainder());
        match self.machine.disk_use(command) {
            DiskUse::Frees if self.may_use_remainder(command) => Ok(()),
            DiskUse::Retains if !self.quorum_has_spare(is_low) => Err(ReplicaError::NoSpace),
            // An entry that cannot be written would hold back the commands that free space.
            DiskUse::Rewrites if is_low && usable < bytes + COMMAND_BYTES => {
                Err(ReplicaError::NoSpace)
            }
            DiskUse::Retains
                if is_low && !self.space.is_full() && usable < bytes + COMMAND_BYTES =>
            {
                Err(ReplicaError::NoSpace)
            }
            DiskUse::Frees | DiskUse::Retains | DiskUse::Rewrites | DiskUse::Transient | _ => {
                self.check_quorum_space()
            }
        }
    }

    /// Whether a command is proposed although disks are full.
    pub(super) fn may_use_remainder(&self, command: &Bytes) -> bool {
        let bytes = self.proposals.bytes().max(command.len()) as u64;
        let frees = self.machine.disk_use(command) == DiskUse::Frees;
        let fits = bytes <= self.space.remainder();
        if frees && !fits {
            self.space.refused_bytes.fetch_max(bytes, Ordering::Relaxed);
        }
        frees && fits
    }

    /// Whether ticks go on although disks are full, because they delete what has expired or is garbage.
    pub(super) fn may_tick_on_remainder(&self) -> bool {
        self.space.remainder() > COMMAND_BYTES
    }

    /// Whether enough voters have space for records, given whether the local disk `is_low`.
    pub(super) fn quorum_has_spare(&self, is_low: bool) -> bool {
        let has_spare = |raft_id| {
            if raft_id == self.raft_id() {
                return !is_low;
            }
            !self.consensus.is_low(raft_id) && self.is_active(raft_id)
        };
        let voters = || self.consensus.membership().members().filter(|member| member.voter);
        voters().filter(|voter| has_spare(voter.raft_id)).count() > voters().count() / 2
    }

    /// Refuses a new write that neither this leader nor a successor could commit.
    pub(super) fn check_quorum_space(&self) -> Result<(), ReplicaError> {
        if self.quorum_has_space() || self.awaits_voter_with_space() {
            return Ok(());
        }
        Err(ReplicaError::NoSpace)
    }

    /// Requests free-space reports from the followers, because the local disk is full.
    pub(super) fn request_space_reports(&mut self) {
        if !self.consensus.followers().is_empty() {
            self.consensus.ask_for_reports();
            self.space.reports_deadline = self.now + self.options.consensus.heartbeat_interval;
            // The request is sent in the next turn, so schedule one immediately.
            self.has_more = true;
        }
    }

    /// Whether leadership may still move to a replica with free space. Writes wait meanwhile.
    pub(super) fn awaits_voter_with_space(&self) -> bool {
        self.space.is_full()
            && (self.consensus.is_transferring() || self.now < self.space.reports_deadline)
    }

    /// Whether enough voters have free space to commit more entries. If the leader has free space,
    /// followers count unless they have reported a full disk. If the leader's disk is full, it
    /// needs a successor, so only active followers that have reported free space count.
    pub(super) fn quorum_has_space(&self) -> bool {
        if !self.space.is_full() && !self.consensus.is_any_full() {
            return true;
        }
        let has_space = |raft_id| match (!self.space.is_full(), self.consensus.has_room(raft_id)) {
            (own, _) if raft_id == self.raft_id() => own,
            (true, reported) => reported != Some(false),
            (false, reported) => reported == Some(true) && self.is_active(raft_id),
        };
        let voters = self.consensus.membership().members().filter(|member| member.voter);
        let voters: Vec<bool> = voters.map(|voter| has_space(voter.raft_id)).collect();
        voters.iter().filter(|has_space| **has_space).count() > voters.len() / 2
    }
}
