//! What a member reports with every answer to a heartbeat: how long it votes for nobody else, and whether its
//! disk has room.
//!
//! The report is in fields that such an answer does not need otherwise. Builds that know no reports ignore
//! these fields, and send zeros.
//!
//! Pure.

use std::time::Duration;

use raft::prelude::Message;

use super::{Consensus, Log};

/// See the [module](self).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Report {
    pub(super) promise: Duration,
    pub(super) has_room: bool,
}

/// The flags in the field `log term`: the sender reports, and its disk is full.
const REPORTS: u64 = 1;
const IS_FULL: u64 = 2;

impl Report {
    /// Puts it into an answer to a heartbeat; the promise in the field `reject hint`, in milliseconds.
    pub(super) fn put(self, answer: &mut Message) {
        answer.log_term = REPORTS | if self.has_room { 0 } else { IS_FULL };
        answer.reject_hint = u64::try_from(self.promise.as_millis()).unwrap_or(u64::MAX);
    }

    /// Reads the report in an answer to a heartbeat; none if the sender does not report.
    pub(super) fn of(answer: &Message) -> Option<Self> {
        let promise = Duration::from_millis(answer.reject_hint);
        let has_room = answer.log_term & IS_FULL == 0;
        (answer.log_term & REPORTS != 0).then_some(Self { promise, has_room })
    }
}

impl<L: Log> Consensus<L> {
    /// Whether the disk of another member has room for more entries, according to its last report; none if
    /// there is none.
    pub fn has_room(&self, raft_id: u64) -> Option<bool> {
        self.reports.get(&raft_id).map(|report| report.has_room)
    }

    /// Keeps what this replica may have promised before its restart; none if that is not known, and this
    /// promise will not be stored either.
    pub fn recall_promise(&mut self, former: Option<Duration>) {
        self.promise.recall(former);
    }

    /// Whether any member has reported that its disk is full.
    pub fn is_any_full(&self) -> bool {
        self.reports.values().any(|report| !report.has_room)
    }

    /// Drops all reports, and makes a leader request new ones at once.
    pub fn ask_for_reports(&mut self) {
        self.reports.clear();
        self.node.ping();
        self.after_call();
    }

    /// Takes the report of a member.
    pub(super) fn heed(&mut self, from: u64, answer: &Message) {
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

    /// Zeros are what every build before this one sends.
    #[test]
    fn report_survives_and_zeros_are_none() {
        let mut answer = Message::default();
        assert_eq!(Report::of(&answer), None);
        for has_room in [true, false] {
            let report = Report { promise: Duration::from_millis(150), has_room };
            report.put(&mut answer);
            assert_eq!(Report::of(&answer), Some(report));
        }
    }
}
