//! The status that a member piggybacks on every heartbeat response: the duration of its promise not
//! to vote, and whether its disk has space.
//!
//! The report uses fields that heartbeat responses otherwise leave empty. Builds without reports
//! ignore these fields and send zeros.
//!
//! Pure.

use std::time::Duration;

use raft::prelude::Message;

use super::{Consensus, Log};

/// A member's promise duration and disk status.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Report {
    pub(super) promise: Duration,
    pub(super) has_room: bool,
}

/// Flags in the `log term` field: `REPORTS` means that a report is present, and `IS_FULL` that the
/// sender's disk is full.
const REPORTS: u64 = 1;
const IS_FULL: u64 = 2;

impl Report {
    /// Writes the report into a heartbeat response. The promise is stored in `reject hint`, in
    /// milliseconds.
    pub(super) fn put(self, answer: &mut Message) {
        answer.log_term = REPORTS | if self.has_room { 0 } else { IS_FULL };
        answer.reject_hint = u64::try_from(self.promise.as_millis()).unwrap_or(u64::MAX);
    }

    /// Reads the report from a heartbeat response; `None` if the sender includes none.
    pub(super) fn of(answer: &Message) -> Option<Self> {
        let promise = Duration::from_millis(answer.reject_hint);
        let has_room = answer.log_term & IS_FULL == 0;
        (answer.log_term & REPORTS != 0).then_some(Self { promise, has_room })
    }
}

impl<L: Log> Consensus<L> {
    /// Whether another member's disk has space for more entries, according to its last report;
    /// `None` if it has not reported.
    pub fn has_room(&self, raft_id: u64) -> Option<bool> {
        self.reports.get(&raft_id).map(|report| report.has_room)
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
            let report = Report { promise: Duration::from_millis(150), has_room };
            report.put(&mut answer);
            assert_eq!(Report::of(&answer), Some(report));
        }
    }
}
