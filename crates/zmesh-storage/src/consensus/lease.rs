//! Read leases: the time during which no other replica can become leader, and the promises that
//! guarantee it.
//!
//! A replica that responds to a leader promises not to vote for another candidate for half an
//! election timeout, and includes that duration in the response. Once a quorum has responded to a
//! read round, no other leader can be elected until the shortest promise has elapsed, counted from
//! the start of the round. The lease lasts half as long as that promise, which is safe as long as
//! no clock runs twice as fast as another. See leases (Gray and Cheriton, 1989) and section 6.4.1
//! of the Raft dissertation.
//!
//! A replica always keeps its promise, because it cannot know whether the leader relies on it. A
//! round grants no lease if any member responded without a promise.
//!
//! Pure: each replica's clock is passed in as `now`.

use std::collections::VecDeque;
use std::time::Duration;

use super::options::Options;
use crate::time::Time;

/// The promise not to vote that a replica made by responding to a leader, possibly before a
/// restart.
#[derive(Debug)]
pub(super) struct Promise {
    length: Duration,
    /// The duration reported to the leader.
    advertised: Duration,
    /// The duration of a promise that may have been made before the restart. Cleared once it is
    /// included in `until`.
    former: Duration,
    /// Whether a promise was made since the clock was last read.
    is_new: bool,
    until: Time,
}

impl Promise {
    pub(super) fn new(options: &Options) -> Self {
        let length = options.election_timeout_min / 2;
        Self { length, advertised: length, former: Duration::ZERO, is_new: true, until: Time::ZERO }
    }

    /// The promise duration that other replicas may rely on.
    pub(super) const fn advertised(&self) -> Duration {
        self.advertised
    }

    /// Honors a promise of duration `former` that may have been made before the restart. `None`
    /// means that promises are not stored. The current promise would then be forgotten in a restart
    /// too, so a duration of zero is advertised.
    pub(super) fn recall(&mut self, former: Option<Duration>) {
        self.former = former.unwrap_or_default();
        self.advertised = if former.is_some() { self.length } else { Duration::ZERO };
    }

    /// Renews the promise before responding to the leader.
    pub(super) fn make(&mut self) {
        self.is_new = true;
    }

    /// Starts the timer of a new promise. The timer starts at the first clock reading after the
    /// promise was made, because the process may have been paused since the previous reading.
    pub(super) fn tick(&mut self, now: Time) {
        if std::mem::take(&mut self.is_new) {
            let former = std::mem::take(&mut self.former);
            self.until = self.until.max(now + self.length.max(former));
        }
    }

    /// Whether this replica must not help elect another leader. A stale `now` is safe.
    pub(super) fn holds(&self, now: Time) -> bool {
        self.is_new || now < self.until
    }
}

/// The conditions under which a lease was granted. It is valid only while they are unchanged.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct LeaseEpoch {
    pub(super) term: u64,
    /// The number of membership changes.
    pub(super) membership_changes: u64,
}

/// A read round that a quorum has not confirmed yet.
#[derive(Debug)]
struct PendingRound {
    round: u64,
    epoch: LeaseEpoch,
    started: Time,
    /// The shortest promise in the responses so far.
    promise: Duration,
}

/// The period during which a leader may serve reads locally.
#[derive(Debug)]
pub(super) struct ReadLease {
    length_max: Duration,
    /// The length of the last lease.
    length: Duration,
    pending: VecDeque<PendingRound>,
    granted: LeaseEpoch,
    until: Time,
    /// The term in which this replica last attempted a leadership transfer. The transferee's
    /// election bypasses all promises.
    transfer_term: Option<u64>,
}

impl ReadLease {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            length_max: options.election_timeout_min / 4,
            length: options.election_timeout_min / 4,
            pending: VecDeque::new(),
            granted: LeaseEpoch::default(),
            until: Time::ZERO,
            transfer_term: None,
        }
    }

    pub(super) fn start_round(&mut self, round: u64, epoch: LeaseEpoch, now: Time) {
        if self.pending.back().is_some_and(|before| before.epoch != epoch) {
            self.pending.clear();
        }
        self.pending.push_back(PendingRound { round, epoch, started: now, promise: Duration::MAX });
    }

    /// Records a voter's response to a round and the duration of its promise.
    pub(super) fn promised(&mut self, round: u64, promise: Duration) {
        if let Some(pending) = self.pending.iter_mut().find(|it| it.round == round) {
            pending.promise = pending.promise.min(promise);
        }
    }

    /// Records that a quorum confirmed a round, and discards earlier rounds.
    pub(super) fn answered(&mut self, round: u64) {
        while self.pending.front().is_some_and(|it| it.round <= round) {
            let Some(pending) = self.pending.pop_front() else { break };
            if pending.round == round {
                self.length = self.length_max.min(pending.promise / 2);
                self.granted = pending.epoch;
                self.until = pending.started + self.length;
            }
        }
    }

    pub(super) fn record_transfer(&mut self, term: u64) {
        self.transfer_term = Some(term);
    }

    pub(super) fn holds(&self, epoch: LeaseEpoch, now: Time) -> bool {
        self.granted == epoch && self.transfer_term != Some(epoch.term) && now < self.until
    }

    /// Whether another round is due, so that the lease continues without a gap.
    pub(super) fn is_due(&self, now: Time) -> bool {
        let pending = self.pending.back().map(|it| it.started + self.length);
        pending.unwrap_or(self.until) <= now + self.length / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time::from_start(Duration::from_millis(ms))
    }

    const EPOCH: LeaseEpoch = LeaseEpoch { term: 3, membership_changes: 1 };

    /// A pause between receiving a heartbeat and reading the clock does not shorten the promise. A
    /// replica that has just started may have made a promise before the restart.
    #[test]
    fn promise_starts_when_the_clock_is_read() {
        let mut promise = Promise::new(&Options::default());
        assert!(promise.holds(at(5_000)), "a previous incarnation may have promised");
        promise.tick(at(5_000));
        assert!(promise.holds(at(5_149)) && !promise.holds(at(5_150)));
        promise.make();
        assert!(promise.holds(at(60_000)));
        promise.tick(at(60_000));
        promise.tick(at(60_100));
        assert!(promise.holds(at(60_149)) && !promise.holds(at(60_150)));
    }

    /// The election timeout was longer before the restart, and so was the promise.
    #[test]
    fn longer_promise_of_previous_incarnation_is_kept() {
        let mut promise = Promise::new(&Options::default());
        promise.recall(Some(Duration::from_secs(4)));
        promise.tick(at(100));
        promise.make();
        promise.tick(at(200));
        assert!(promise.holds(at(4_099)) && !promise.holds(at(4_100)));
        assert_eq!(promise.advertised(), Duration::from_millis(150));
        promise.recall(None);
        assert_eq!(promise.advertised(), Duration::ZERO, "the promise would not survive a restart");
    }

    /// The lease is measured from the start of the round, not from its confirmation.
    #[test]
    fn lease_counts_from_the_start_of_the_round() {
        let mut lease = ReadLease::new(&Options::default());
        assert!(!lease.holds(EPOCH, at(0)) && lease.is_due(at(0)));
        lease.start_round(1, EPOCH, at(100));
        lease.start_round(2, EPOCH, at(110));
        assert!(!lease.is_due(at(110)) && lease.is_due(at(150)));
        lease.answered(2);
        assert!(lease.holds(EPOCH, at(184)) && !lease.holds(EPOCH, at(185)));
        lease.answered(1);
        assert!(lease.holds(EPOCH, at(184)), "a stale confirmation has no effect");
    }

    /// Members with a different election timeout promise a different duration. A member that
    /// reports no duration may have promised nothing.
    #[test]
    fn lease_is_half_of_the_shortest_promise() {
        let mut lease = ReadLease::new(&Options::default());
        let grants = |lease: &mut ReadLease, round, promises: &[u64]| {
            lease.start_round(round, EPOCH, at(0));
            for promise in promises {
                lease.promised(round, Duration::from_millis(*promise));
            }
            lease.answered(round);
            (0..1_000).take_while(|ms| lease.holds(EPOCH, at(*ms))).count()
        };
        assert_eq!(grants(&mut lease, 1, &[150]), 75);
        assert_eq!(grants(&mut lease, 2, &[4_000, 150]), 75, "capped by the leader's own promise");
        assert_eq!(grants(&mut lease, 3, &[150, 60]), 30);
        assert_eq!(grants(&mut lease, 4, &[150, 0]), 0, "one member made no promise");
        assert_eq!(grants(&mut lease, 5, &[]), 75, "a single voter needs no promises");
    }

    /// A new term, a membership change or a leadership transfer invalidates the lease.
    #[test]
    fn term_change_membership_change_or_transfer_ends_lease() {
        let mut lease = ReadLease::new(&Options::default());
        lease.start_round(1, EPOCH, at(0));
        lease.answered(1);
        assert!(lease.holds(EPOCH, at(10)));
        assert!(!lease.holds(LeaseEpoch { term: 4, ..EPOCH }, at(10)));
        assert!(!lease.holds(LeaseEpoch { membership_changes: 2, ..EPOCH }, at(10)));
        lease.record_transfer(3);
        lease.start_round(2, EPOCH, at(20));
        lease.answered(2);
        assert!(!lease.holds(EPOCH, at(30)), "the transferee may take over at any time");
    }
}
