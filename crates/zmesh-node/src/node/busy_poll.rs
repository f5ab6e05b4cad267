//! Whether a driver that has nothing to do keeps polling or sleeps.
//!
//! Waking up takes 30 to 60 µs on a small machine, more than anything else in a round trip. A driver that
//! keeps polling, and lets others run in between, notices a quick answer within a few µs; if the answer is
//! late, the processor has worked up to the limit for nothing. So it polls only while most of the recent
//! messages came within the limit, whether it polled or slept then: a node that is asked a thousand times a
//! second, or pinged, sleeps. The time in which a replica waits for a quick disk does not count.
//!
//! Pure: time enters as `now`.

use std::time::{Duration, Instant};

use super::contention::Contention;

/// What one thing that came in time is worth, and what one that did not costs.
const GAIN: u8 = 1;
const LOSS: u8 = 4;
/// With this much credit it polls. More than the maximum is not saved.
const ENOUGH: u8 = 4;
const MOST: u8 = 8;

/// A yield that is over this soon has found nobody else who wants the processor.
const YIELD_IN_VAIN: Duration = Duration::from_micros(2);
/// Polls without a yield after such a one. A yield takes as long as a poll, and a message may wait for it.
const POLLS_WITHOUT_YIELD: u8 = 12;

/// See the [module](self).
#[derive(Debug)]
pub(super) struct BusyPoll {
    /// The longest it looks for; zero for never.
    limit: Duration,
    credit: u8,
    /// Since when there has been nothing to do.
    idle_since: Option<Instant>,
    /// The end of the last pause that was expected.
    pause_ends: Option<Instant>,
    contention: Contention,
    /// Polls that are left before the next yield.
    until_yield: u8,
}

impl BusyPoll {
    pub(super) fn new(limit: Duration) -> Self {
        Self {
            limit,
            credit: 0,
            idle_since: None,
            pause_ends: None,
            contention: Contention::default(),
            until_yield: 0,
        }
    }

    /// Notes that there was something to do.
    pub(super) fn found(&mut self, now: impl FnOnce() -> Instant) {
        let Some(since) = self.idle_since.take() else { return };
        self.credit = match self.is_soon(since, now()) {
            true => (self.credit + GAIN).min(MOST),
            false => self.credit.saturating_sub(LOSS),
        };
    }

    /// Whether to keep polling, now that there is nothing to do.
    pub(super) fn goes_on(&mut self, now: impl FnOnce() -> Instant) -> bool {
        if self.limit.is_zero() {
            return false;
        }
        let now = now();
        let since = *self.idle_since.get_or_insert(now);
        self.credit >= ENOUGH && self.is_soon(since, now) && self.contention.allows_polling(now)
    }

    /// Notes that nothing is to be expected for so long, in place of what was noted before.
    pub(super) fn expect_pause(&mut self, length: Duration, now: impl FnOnce() -> Instant) {
        if !self.limit.is_zero() {
            self.pause_ends = Some(now() + length);
        }
    }

    fn is_soon(&self, idle_since: Instant, now: Instant) -> bool {
        now.saturating_duration_since(idle_since.max(self.pause_ends.unwrap_or(idle_since)))
            < self.limit
    }

    /// Whether to let other processes run before the next poll.
    pub(super) fn yields(&mut self) -> bool {
        let is_due = self.until_yield == 0;
        self.until_yield = self.until_yield.saturating_sub(1);
        is_due
    }

    /// Notes from when to when others could have the processor.
    pub(super) fn yielded(&mut self, from: Instant, to: Instant) {
        if to.duration_since(from) < YIELD_IN_VAIN {
            self.until_yield = POLLS_WITHOUT_YIELD;
        }
        self.contention.yielded(from, to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_micros(200);

    /// Lets something come after each of these gaps, and returns how long it looked for in vain.
    fn wasted(poll: &mut BusyPoll, gaps: impl IntoIterator<Item = u64>) -> Duration {
        #[expect(clippy::disallowed_methods, reason = "an instant to begin with")]
        let mut now = Instant::now();
        let mut wasted = Duration::ZERO;
        for gap in gaps.into_iter().map(Duration::from_micros) {
            let looks = poll.goes_on(|| now);
            let until_limit = poll.goes_on(|| now + LIMIT);
            assert!(!until_limit, "beyond the limit");
            if looks && gap >= LIMIT {
                wasted += LIMIT;
            }
            now += gap;
            poll.found(|| now);
        }
        wasted
    }

    #[test]
    fn looks_while_what_comes_comes_soon() {
        let mut poll = BusyPoll::new(LIMIT);
        assert_eq!(wasted(&mut poll, [50; 100]), Duration::ZERO);
        assert!(poll.goes_on(instant));
    }

    #[test]
    fn sleeps_when_what_comes_comes_late() {
        let mut poll = BusyPoll::new(LIMIT);
        wasted(&mut poll, [50; 100]);
        assert!(wasted(&mut poll, [1_000; 1_000]) <= LIMIT * 2, "it learns");
        assert!(!poll.goes_on(instant));
    }

    /// A question and its answer, and then a pause: one in two comes soon, and it does not pay.
    #[test]
    fn pairs_are_not_worth_it() {
        let mut poll = BusyPoll::new(LIMIT);
        assert_eq!(wasted(&mut poll, [50, 1_000].repeat(1_000)), Duration::ZERO);
    }

    /// A follower gets an entry, syncs it and answers. Returns whether it polled in the last of many such rounds.
    fn polls_through_syncs(between: Duration) -> bool {
        let (mut poll, mut now, sync) = (BusyPoll::new(LIMIT), instant(), LIMIT * 2);
        let mut round = || {
            poll.expect_pause(sync * 2, || now);
            let in_sync = poll.goes_on(|| now) & poll.goes_on(|| now + sync);
            now += sync;
            poll.expect_pause(Duration::ZERO, || now);
            poll.found(|| now);
            let afterwards = poll.goes_on(|| now);
            assert!(!poll.goes_on(|| now + LIMIT), "the pause is over");
            now += between;
            poll.found(|| now);
            in_sync || afterwards
        };
        (0..20).fold(false, |_, _| round())
    }

    #[test]
    fn syncs_are_polled_through_only_if_one_follows_the_other() {
        assert!(polls_through_syncs(LIMIT / 2));
        assert!(!polls_through_syncs(LIMIT * 5));
    }

    /// What is lost is never more than what comes in time is worth.
    #[test]
    fn waste_is_bounded_whatever_comes() {
        let mut rng = fastrand::Rng::with_seed(7);
        let mut poll = BusyPoll::new(LIMIT);
        for share in 0..10 {
            let gaps = Vec::from_iter((0..10_000).map(|_| match rng.u8(0..10) < share {
                true => 1_000,
                false => 50,
            }));
            let soon = gaps.iter().filter(|gap| **gap == 50).count();
            let limit = LIMIT * u32::try_from(soon / usize::from(LOSS) + 2).unwrap();
            assert!(wasted(&mut poll, gaps) <= limit, "{share} of ten come late");
        }
    }

    #[test]
    fn yields_less_often_only_while_nobody_else_runs() {
        let (mut poll, now) = (BusyPoll::new(LIMIT), instant());
        let mut yields = |each_takes: Duration| {
            let yields =
                |_: &u8| poll.yields().then(|| poll.yielded(now, now + each_takes)).is_some();
            (0..130).filter(yields).count()
        };
        assert_eq!(yields(YIELD_IN_VAIN / 2), 10);
        assert_eq!(yields(YIELD_IN_VAIN * 2), 130);
    }

    #[test]
    fn never_without_a_limit() {
        let mut poll = BusyPoll::new(Duration::ZERO);
        wasted(&mut poll, [0; 100]);
        assert!(!poll.goes_on(instant));
    }

    #[expect(clippy::disallowed_methods, reason = "any instant will do")]
    fn instant() -> Instant {
        Instant::now()
    }
}
