//! The status that a member piggybacks on every heartbeat response: the duration of its promise not
//! to vote, and whether its disk has space.
//!
//! The report uses fields that heartbeat responses otherwise leave empty. Builds without reports
//! ignore these fields and send zeros.
//!
//! Pure.

use std::time::Duration;

use raft::ProgressState;
use raft::prelude::{Entry, Message};

use super::membership::decode_level;
use super::{Consensus, Log, Role};

/// A member's promise duration and disk status.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Report {
    pub(super) promise: Duration,
    pub(super) has_room: bool,
    /// Whether only the reserve is left, which retained records may not use.
    pub(super) is_low: bool,
    /// The size of the log that the state machine refers to, in MiB.
    pub(super) held_mib: u64,
}

/// What the local disk can take.
#[derive(Debug, Default)]
pub(super) struct DiskRoom {
    pub(super) is_full: bool,
    pub(super) is_low: bool,
    pub(super) held_mib: u64,
    /// The bytes of entries that are still accepted, if the owner measures its disk.
    allowance: Option<u64>,
    /// The size of the leader's last entries, if they did not fit.
    pub(super) dropped_bytes: u64,
}

/// Flags in the `log term` field: `REPORTS` means that a report is present, `IS_FULL` that the
/// sender's disk is full, and `IS_LOW` that only its reserve is left.
const REPORTS: u64 = 1;
const IS_FULL: u64 = 2;
const IS_LOW: u64 = 4;
/// The bits from this one on hold [`Report::held_mib`].
const HELD_SHIFT: u32 = 16;
/// An upper bound on the overhead of an entry in the WAL.
pub(super) const ENTRY_BYTES: usize = 64;

impl Report {
    fn is_short(&self) -> bool {
        self.is_low || !self.has_room
    }

    /// Writes the report into a heartbeat response. The promise is stored in `reject hint`, in
    /// milliseconds.
    pub(super) fn put(self, answer: &mut Message) {
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        answer.log_term = REPORTS | flag(!self.has_room, IS_FULL) | flag(self.is_low, IS_LOW);
        answer.log_term |= self.held_mib << HELD_SHIFT;
        answer.reject_hint = u64::try_from(self.promise.as_millis()).unwrap_or(u64::MAX);
    }

    /// Reads the report from a heartbeat response; `None` if the sender includes none.
    pub(super) fn of(answer: &Message) -> Option<Self> {
        let promise = Duration::from_millis(answer.reject_hint);
        let has_room = answer.log_term & IS_FULL == 0;
        let is_low = answer.log_term & IS_LOW != 0;
        let held_mib = answer.log_term >> HELD_SHIFT;
        (answer.log_term & REPORTS != 0).then_some(Self { promise, has_room, is_low, held_mib })
    }
}

impl<L: Log> Consensus<L> {
    /// Whether another member's disk has space for more entries, according to its last report;
    /// `None` if it has not reported.
    pub fn has_room(&self, raft_id: u64) -> Option<bool> {
        self.reports.get(&raft_id).map(|report| report.has_room)
    }

    /// Whether another member has reported that it has no space for more retained records.
    pub fn is_low(&self, raft_id: u64) -> bool {
        self.reports.get(&raft_id).is_some_and(Report::is_short)
    }

    /// Whether any member has reported that it has no space for more retained records.
    pub fn is_any_low(&self) -> bool {
        self.reports.values().any(Report::is_short)
    }

    /// Sets whether only the disk's reserve is left, and how many bytes of entries are sure to fit
    /// behind those that are on the disk.
    pub fn set_reserve(&mut self, is_low: bool, bytes: u64) {
        let unwritten = self.node.store().unconfirmed_bytes();
        self.room.is_low = is_low;
        self.room.allowance = Some(bytes.saturating_sub(unwritten));
    }

    /// Sets the size of the log that the state machine refers to.
    pub fn set_held_bytes(&mut self, bytes: u64) {
        self.room.held_mib = bytes >> 20;
    }

    /// The last index of a follower whose disk is full of records that this replica has dropped. It
    /// may be unable to store the entries that precede the command that drops them.
    pub fn stranded_index(&self) -> Option<u64> {
        let is_stranded = |it: &Report| !it.has_room && it.held_mib > self.room.held_mib + 1;
        let stranded = self.reports.iter().filter(|(_, report)| is_stranded(report));
        let progress = stranded.filter_map(|(id, _)| self.node.raft.prs().get(*id));
        // A follower that has taken no entry from this leader has matched none.
        let last = progress.map(|it| match it.state {
            ProgressState::Probe => it.next_idx.saturating_sub(1),
            ProgressState::Replicate | ProgressState::Snapshot => it.matched,
        });
        last.filter(|index| self.role() == Role::Leader && *index < self.commit()).max()
    }

    /// The size of the leader's last entries if they were dropped for lack of space, or zero.
    pub fn dropped_bytes(&self) -> u64 {
        if self.role() == Role::Follower { self.room.dropped_bytes } else { 0 }
    }

    /// Whether the disk accepts these entries. Accepted entries cannot be taken back, and one that
    /// does not fit would block every later write, including that of a snapshot that frees space.
    pub(super) fn admit_entries(&mut self, entries: &[Entry]) -> bool {
        self.room.dropped_bytes = 0;
        let size = |entry: &Entry| entry.get_data().len() + entry.get_context().len();
        let is_level = |entry: &Entry| decode_level(&entry.context).is_some();
        let content: usize = entries.iter().filter(|entry| !is_level(entry)).map(size).sum();
        // A new leader's first entry and its feature level need almost no space, and it may serve
        // nothing without them.
        if content == 0 {
            return true;
        }
        if self.is_disk_behind() {
            return false;
        }
        let Some(allowance) = self.room.allowance else { return !self.room.is_full };
        let bytes = (content + entries.len() * ENTRY_BYTES) as u64;
        match allowance.checked_sub(bytes) {
            Some(left) => self.room.allowance = Some(left),
            None => self.room.dropped_bytes = bytes,
        }
        self.room.dropped_bytes == 0
    }

    /// Honors the promise not to vote that this replica may have made before its restart; `former`
    /// is its duration. Pass `None` if the duration is unknown and the current promise will not be
    /// stored either.
    pub fn recall_promise(&mut self, former: Option<Duration>) {
        self.promise.recall(former);
    }

    /// Whether any member has reported that its disk is full.
    pub fn is_any_full(&self) -> bool {
        self.reports.values().any(|report| !report.has_room)
    }

    /// Drops all stored reports. If this replica is the leader, it sends a heartbeat immediately to
    /// get new ones.
    pub fn ask_for_reports(&mut self) {
        self.reports.clear();
        self.node.ping();
        self.after_call();
    }

    /// Records the report in a member's heartbeat response.
    pub(super) fn record_report(&mut self, from: u64, answer: &Message) {
        let report = Report::of(answer);
        match report {
            Some(report) => self.reports.insert(from, report),
            None => self.reports.remove(&from),
        };
        if let Some(round) = self.round_of(&answer.context)
            && self.membership.is_voter(from)
        {
            self.outbox.answered(from, round);
            self.lease.promised(round, report.map_or(Duration::ZERO, |report| report.promise));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds without reports send zeros.
    #[test]
    fn report_round_trips_and_zeros_mean_absent() {
        let mut answer = Message::default();
        assert_eq!(Report::of(&answer), None);
        for has_room in [true, false] {
            let report = Report {
                promise: Duration::from_millis(150),
                has_room,
                is_low: true,
                held_mib: 165,
            };
            report.put(&mut answer);
            assert_eq!(Report::of(&answer), Some(report));
        }
    }
}
