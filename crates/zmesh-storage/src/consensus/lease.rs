//! Read leases: how long no other replica can become leader, and the promises that ensure it.
//!
//! A replica that answers a leader votes for nobody else for half an election timeout, and the answer says
//! how long that is. So once a quorum has answered a read round, no other leader can start before the
//! shortest of these times has passed since the round began. The leader relies on half of that, which is safe
//! as long as no clock runs twice as fast as another. The idea is that of leases (Gray and Cheriton, 1989),
//! for reads in Raft's dissertation, section 6.4.1.
//!
//! A replica always keeps its promise, since it does not know whether the leader relies on it. A round gives
//! no lease if a member has answered it without a promise.
//!
//! Pure: the clock of each replica comes in as `now`.

use std::collections::VecDeque;
use std::time::Duration;

use super::options::Options;
use crate::time::Time;

/// What a replica has promised by answering a leader, now or before a restart.
#[derive(Debug)]
pub(super) struct Promise {
    length: Duration,
    /// What the others are told.
    told: Duration,
    /// What may have been promised before the restart, until it is being kept.
    former: Duration,
    /// Whether a promise was made since the clock was last read.
    is_new: bool,
    until: Time,
}

impl Promise {
    pub(super) fn new(options: &Options) -> Self {
        let length = options.election_timeout_min / 2;
        Self { length, told: length, former: Duration::ZERO, is_new: true, until: Time::ZERO }
    }

    /// The length of the promise, as far as others may rely on it.
    pub(super) const fn told(&self) -> Duration {
        self.told
    }

    /// Also keeps what may have been promised before the restart. If that is not known, the next start will
    /// not know this promise either, so others must not rely on it.
    pub(super) fn recall(&mut self, former: Option<Duration>) {
        self.former = former.unwrap_or_default();
        self.told = if former.is_some() { self.length } else { Duration::ZERO };
    }

    /// The leader was heard, and is about to be answered.
    pub(super) fn make(&mut self) {
        self.is_new = true;
    }

    /// The promise begins when the clock is first read after it was made: before that, this replica may have
    /// been paused.
    pub(super) fn tick(&mut self, now: Time) {
        if std::mem::take(&mut self.is_new) {
            let former = std::mem::take(&mut self.former);
            self.until = self.until.max(now + self.length.max(former));
        }
    }

    /// Whether this replica must not help another one to become leader. An old `now` is safe.
    pub(super) fn holds(&self, now: Time) -> bool {
        self.is_new || now < self.until
    }
}

/// A lease only continues while these are unchanged.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Reign {
    pub(super) term: u64,
    /// The number of membership changes.
    pub(super) membership_changes: u64,
}

/// A read round that no quorum has answered yet.
#[derive(Debug)]
struct Asked {
    round: u64,
    reign: Reign,
    began: Time,
    /// The shortest promise in the answers so far.
    promise: Duration,
}

/// For how long a leader may answer reads by itself.
#[derive(Debug)]
pub(super) struct Lease {
    length_max: Duration,
    /// The length of the last lease.
    length: Duration,
    asked: VecDeque<Asked>,
    granted: Reign,
    until: Time,
    /// The term in which this replica last tried to hand over the leadership: its successor need not wait for
    /// any promise.
    handed_over: Option<u64>,
}

impl Lease {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            length_max: options.election_timeout_min / 4,
            length: options.election_timeout_min / 4,
            asked: VecDeque::new(),
            granted: Reign::default(),
            until: Time::ZERO,
            handed_over: None,
        }
    }

    pub(super) fn asked(&mut self, round: u64, reign: Reign, now: Time) {
        if self.asked.back().is_some_and(|before| before.reign != reign) {
            self.asked.clear();
        }
        self.asked.push_back(Asked { round, reign, began: now, promise: Duration::MAX });
    }

    /// A voter has answered a round, and votes for nobody else for this time.
    pub(super) fn promised(&mut self, round: u64, promise: Duration) {
        if let Some(asked) = self.asked.iter_mut().find(|asked| asked.round == round) {
            asked.promise = asked.promise.min(promise);
        }
    }

    /// A quorum has answered a round. Earlier rounds will not be answered any more.
    pub(super) fn answered(&mut self, round: u64) {
        while self.asked.front().is_some_and(|asked| asked.round <= round) {
            let Some(asked) = self.asked.pop_front() else { break };
            if asked.round == round {
                self.length = self.length_max.min(asked.promise / 2);
                (self.granted, self.until) = (asked.reign, asked.began + self.length);
            }
        }
    }

    pub(super) fn hand_over(&mut self, term: u64) {
        self.handed_over = Some(term);
    }

    pub(super) fn holds(&self, reign: Reign, now: Time) -> bool {
        self.granted == reign && self.handed_over != Some(reign.term) && now < self.until
    }

    /// Whether another round is due, so that the lease continues without a gap.
    pub(super) fn is_due(&self, now: Time) -> bool {
        let asked = self.asked.back().map(|asked| asked.began + self.length);
        asked.unwrap_or(self.until) <= now + self.length / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time::from_start(Duration::from_millis(ms))
    }

    const REIGN: Reign = Reign { term: 3, membership_changes: 1 };

    /// A replica that stood still between hearing the leader and looking at its clock has promised
    /// as much as one that did not; and one that has just started may have promised before.
    #[test]
    fn promise_begins_when_the_clock_is_looked_at() {
        let mut promise = Promise::new(&Options::default());
        assert!(promise.holds(at(5_000)), "a former self may have made one");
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
    fn longer_promise_of_a_former_self_is_kept() {
        let mut promise = Promise::new(&Options::default());
        promise.recall(Some(Duration::from_secs(4)));
        promise.tick(at(100));
        promise.make();
        promise.tick(at(200));
        assert!(promise.holds(at(4_099)) && !promise.holds(at(4_100)));
        assert_eq!(promise.told(), Duration::from_millis(150));
        promise.recall(None);
        assert_eq!(promise.told(), Duration::ZERO, "the next start would not know");
    }

    /// It counts from when the question was asked, not from when it was answered.
    #[test]
    fn lease_counts_from_the_question() {
        let mut lease = Lease::new(&Options::default());
        assert!(!lease.holds(REIGN, at(0)) && lease.is_due(at(0)));
        lease.asked(1, REIGN, at(100));
        lease.asked(2, REIGN, at(110));
        assert!(!lease.is_due(at(110)) && lease.is_due(at(150)));
        lease.answered(2);
        assert!(lease.holds(REIGN, at(184)) && !lease.holds(REIGN, at(185)));
        lease.answered(1);
        assert!(lease.holds(REIGN, at(184)), "an old answer takes nothing back");
    }

    /// Members whose election timeout is another promise another time, and those that do not say it may
    /// have promised nothing.
    #[test]
    fn lease_is_half_of_the_shortest_promise() {
        let mut lease = Lease::new(&Options::default());
        let grants = |lease: &mut Lease, round, promises: &[u64]| {
            lease.asked(round, REIGN, at(0));
            for promise in promises {
                lease.promised(round, Duration::from_millis(*promise));
            }
            lease.answered(round);
            (0..1_000).take_while(|ms| lease.holds(REIGN, at(*ms))).count()
        };
        assert_eq!(grants(&mut lease, 1, &[150]), 75);
        assert_eq!(grants(&mut lease, 2, &[4_000, 150]), 75, "never more than its own");
        assert_eq!(grants(&mut lease, 3, &[150, 60]), 30);
        assert_eq!(grants(&mut lease, 4, &[150, 0]), 0, "one does not say");
        assert_eq!(grants(&mut lease, 5, &[]), 75, "a leader alone needs nobody");
    }

    /// Another term, other members and a successor that was told to take over end it.
    #[test]
    fn lease_ends_with_what_it_was_granted_for() {
        let mut lease = Lease::new(&Options::default());
        lease.asked(1, REIGN, at(0));
        lease.answered(1);
        assert!(lease.holds(REIGN, at(10)));
        assert!(!lease.holds(Reign { term: 4, ..REIGN }, at(10)));
        assert!(!lease.holds(Reign { membership_changes: 2, ..REIGN }, at(10)));
        lease.hand_over(3);
        lease.asked(2, REIGN, at(20));
        lease.answered(2);
        assert!(!lease.holds(REIGN, at(30)), "who was told to take over may do so at any time");
    }
}
