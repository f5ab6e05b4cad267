//! Adaptive busy polling: whether an idle driver keeps polling or sleeps.
//!
//! Waking up takes 30 to 60 µs on a small machine, more than anything else in a round trip. A
//! driver that keeps polling, and yields between polls, notices a fast reply within a few µs. If
//! the reply is late, the driver wastes CPU time up to the polling limit. So the driver polls only
//! while most recent messages arrived within that limit, whether it was polling or sleeping at the
//! time. A node that gets a thousand requests per second, or only pings, sleeps. Time that a
//! replica spends waiting for a fast disk does not count towards the limit, but the driver polls
//! around a write only if it is [hardly ever idle](Saturation).
//!
//! Pure: time enters as `now`.

use std::time::{Duration, Instant};

use zmesh_base::polling::{Contention, Saturation};

/// The polling credit gained when an event arrives within the limit, and lost when one is late.
const GAIN: u8 = 1;
const LOSS: u8 = 4;
/// The credit required for polling, and the maximum credit.
const CREDIT_MIN: u8 = 4;
const CREDIT_MAX: u8 = 8;

/// A yield that returns within this time found no other thread that wanted the CPU.
const UNCONTENDED_YIELD: Duration = Duration::from_micros(2);
/// The number of polls that skip the yield after an uncontended yield. A yield takes as long as a
/// poll, and may delay a message.
const POLLS_WITHOUT_YIELD: u8 = 12;

/// The busy-polling policy of one driver.
#[derive(Debug)]
pub(super) struct BusyPoll {
    /// The maximum polling time; zero disables polling.
    limit: Duration,
    credit: u8,
    /// When the driver became idle.
    idle_since: Option<Instant>,
    /// The end of the last expected pause.
    pause_ends: Option<Instant>,
    contention: Contention,
    saturation: Saturation,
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
            saturation: Saturation::default(),
            until_yield: 0,
        }
    }

    /// Records that the driver found work.
    pub(super) fn found(&mut self, now: impl FnOnce() -> Instant) {
        let Some(since) = self.idle_since.take() else { return };
        let now = now();
        match self.lateness(since, now) {
            None => self.credit = (self.credit + GAIN).min(CREDIT_MAX),
            Some(lateness) => {
                self.credit = self.credit.saturating_sub(LOSS);
                self.saturation.idled(lateness, now);
            }
        }
    }

    /// Whether the idle driver should keep polling.
    pub(super) fn keeps_polling(&mut self, now: impl FnOnce() -> Instant) -> bool {
        if self.limit.is_zero() {
            return false;
        }
        let now = now();
        let since = *self.idle_since.get_or_insert(now);
        self.credit >= CREDIT_MIN
            && self.lateness(since, now).is_none()
            && self.contention.allows_polling(now)
    }

    /// Records that no event is expected for `length`, replacing any earlier pause.
    pub(super) fn expect_pause(&mut self, length: Duration, now: impl FnOnce() -> Instant) {
        if self.limit.is_zero() {
            return;
        }
        let now = now();
        self.pause_ends = Some(now + length);
        if !self.saturation.is_saturated(now) {
            self.credit = 0;
        }
    }

    /// By how much an idle period has exceeded the limit, if it has reached it.
    fn lateness(&self, idle_since: Instant, now: Instant) -> Option<Duration> {
        now.saturating_duration_since(idle_since.max(self.pause_ends.unwrap_or(idle_since)))
            .checked_sub(self.limit)
    }

    /// Whether to yield to other processes before the next poll.
    pub(super) fn yields(&mut self) -> bool {
        let is_due = self.until_yield == 0;
        self.until_yield = self.until_yield.saturating_sub(1);
        is_due
    }

    /// Records the start and end of a yield.
    pub(super) fn yielded(&mut self, from: Instant, to: Instant) {
        if to.duration_since(from) < UNCONTENDED_YIELD {
            self.until_yield = POLLS_WITHOUT_YIELD;
        }
        self.contention.yielded(from, to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_micros(200);

    /// Delivers an event after each gap, and returns the wasted polling time.
    fn wasted(poll: &mut BusyPoll, gaps: impl IntoIterator<Item = u64>) -> Duration {
        #[expect(clippy::disallowed_methods, reason = "the test needs a starting instant")]
        let mut now = Instant::now();
        let mut wasted = Duration::ZERO;
        for gap in gaps.into_iter().map(Duration::from_micros) {
            let polls = poll.keeps_polling(|| now);
            let until_limit = poll.keeps_polling(|| now + LIMIT);
            assert!(!until_limit, "beyond the limit");
            if polls && gap >= LIMIT {
                wasted += LIMIT;
            }
            now += gap;
            poll.found(|| now);
        }
        wasted
    }

    #[test]
    fn polls_while_events_arrive_within_the_limit() {
        let mut poll = BusyPoll::new(LIMIT);
        assert_eq!(wasted(&mut poll, [50; 100]), Duration::ZERO);
        assert!(poll.keeps_polling(instant));
    }

    #[test]
    fn sleeps_when_events_arrive_late() {
        let mut poll = BusyPoll::new(LIMIT);
        wasted(&mut poll, [50; 100]);
        assert!(wasted(&mut poll, [1_000; 1_000]) <= LIMIT * 2, "polling stops after late events");
        assert!(!poll.keeps_polling(instant));
    }

    /// Simulates a request and its reply, followed by a pause. Only every second event is fast, so
    /// polling does not pay off.
    #[test]
    fn pairs_are_not_worth_it() {
        let mut poll = BusyPoll::new(LIMIT);
        assert_eq!(wasted(&mut poll, [50, 1_000].repeat(1_000)), Duration::ZERO);
    }

    /// Simulates many rounds in which a follower receives an entry, syncs it and responds, with
    /// these gaps in turn. Returns whether the follower polled in any of the later rounds.
    fn polls_through_syncs(gaps: &[Duration]) -> bool {
        let mut poll = BusyPoll::new(LIMIT);
        let mut now = instant();
        let sync = LIMIT * 2;
        let round = |between: &Duration| {
            poll.expect_pause(sync * 2, || now);
            let in_sync = poll.keeps_polling(|| now) & poll.keeps_polling(|| now + sync);
            now += sync;
            poll.expect_pause(Duration::ZERO, || now);
            poll.found(|| now);
            let afterwards = poll.keeps_polling(|| now);
            assert!(!poll.keeps_polling(|| now + LIMIT), "the pause is over");
            now += *between;
            poll.found(|| now);
            in_sync || afterwards
        };
        Vec::from_iter(gaps.iter().cycle().take(100).map(round))[50..].contains(&true)
    }

    #[test]
    fn syncs_are_polled_through_only_if_one_follows_the_other() {
        assert!(polls_through_syncs(&[LIMIT / 2]));
        assert!(!polls_through_syncs(&[LIMIT * 5]));
    }

    /// Most events are fast, yet the node is idle half of the time.
    #[test]
    fn syncs_in_short_bursts_are_not_polled_through() {
        assert!(!polls_through_syncs(&[LIMIT / 2, LIMIT / 2, LIMIT / 2, LIMIT * 10]));
    }

    /// The wasted time is bounded by the credit earned from fast events.
    #[test]
    fn waste_is_bounded_for_any_arrival_pattern() {
        let mut rng = fastrand::Rng::with_seed(7);
        let mut poll = BusyPoll::new(LIMIT);
        for share in 0..10 {
            let gaps =
                Vec::from_iter((0..10_000).map(|_| if rng.u8(0..10) < share { 1_000 } else { 50 }));
            let soon = gaps.iter().filter(|gap| **gap == 50).count();
            let limit = LIMIT * u32::try_from(soon / usize::from(LOSS) + 2).unwrap();
            assert!(wasted(&mut poll, gaps) <= limit, "{share} of ten events are late");
        }
    }

    #[test]
    fn yields_less_often_only_without_contention() {
        let mut poll = BusyPoll::new(LIMIT);
        let now = instant();
        let mut yields = |each_takes: Duration| {
            let yields =
                |_: &u8| poll.yields().then(|| poll.yielded(now, now + each_takes)).is_some();
            (0..130).filter(yields).count()
        };
        assert_eq!(yields(UNCONTENDED_YIELD / 2), 10);
        assert_eq!(yields(UNCONTENDED_YIELD * 2), 130);
    }

    #[test]
    fn zero_limit_disables_polling() {
        let mut poll = BusyPoll::new(Duration::ZERO);
        wasted(&mut poll, [0; 100]);
        assert!(!poll.keeps_polling(instant));
    }

    #[expect(clippy::disallowed_methods, reason = "any instant will do")]
    fn instant() -> Instant {
        Instant::now()
    }
}
