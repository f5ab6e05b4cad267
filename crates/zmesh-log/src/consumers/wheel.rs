//! Timer wheels, which measure a consumer group's timeouts below feature level 4. A wheel counts
//! fixed-length rounds, and a replicated command (a tick) ends each round.
//!
//! The leader's timer only proposes the end of a round; the consequences are decided when the
//! command is applied. A wheel runs only while it has something to time, so an idle consumer group
//! costs nothing.
//!
//! Pure. Invariant: a wheel never reuses a round number, so a late or duplicate tick has no effect.

use std::time::Duration;

use super::WheelKind;
use crate::codec::Wire;

/// A round counter.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire)]
pub(super) struct Wheel {
    /// The current round, or the last one if the wheel is stopped.
    pub(super) round: u64,
    pub(super) is_turning: bool,
}

impl Wheel {
    /// Starts the wheel if it is stopped, and returns the current round.
    pub(super) fn start(&mut self) -> u64 {
        if !self.is_turning {
            self.is_turning = true;
            self.round += 1;
        }
        self.round
    }

    pub(super) fn stop(&mut self) {
        self.is_turning = false;
    }

    /// Ends `round`. Returns false if it is not the running round.
    pub(super) fn turn(&mut self, round: u64) -> bool {
        let is_current = self.is_turning && round == self.round;
        if is_current {
            self.round += 1;
        }
        is_current
    }

    /// The first round by whose start the delay `after` is certain to have passed. Applies to the
    /// [`WheelKind::Deliveries`] wheel, and starts it if it is stopped.
    pub(super) fn round_after(&mut self, after: Duration, timeout: Duration) -> u64 {
        let step = WheelKind::Deliveries.step(timeout).as_millis().max(1);
        let steps = u64::try_from(after.as_millis().div_ceil(step)).unwrap_or(u64::MAX);
        self.start().saturating_add(steps).saturating_add(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Round numbers stay unique across stops and restarts.
    #[test]
    fn ticks_for_other_rounds_are_ignored() {
        let mut wheel = Wheel::default();
        assert!(!wheel.turn(0), "a stopped wheel advanced");
        let round = wheel.start();
        assert_eq!(wheel.start(), round, "started twice");
        assert!(wheel.turn(round) && !wheel.turn(round), "one tick advanced twice");
        let old = wheel.round;
        wheel.stop();
        assert!(!wheel.turn(old));
        assert!(wheel.start() > old, "a stale tick would be accepted");
    }

    /// A timeout counts whole rounds only.
    #[test]
    fn timeout_is_late_by_a_round_at_most_and_never_early() {
        for (kind, steps) in [(WheelKind::Deliveries, 4), (WheelKind::Members, 2)] {
            let mut wheel = Wheel::default();
            let round = wheel.start();
            let mut turns = 0;
            while !kind.has_expired(round, wheel.round) {
                assert!(wheel.turn(wheel.round));
                turns += 1;
            }
            // The first tick may immediately follow the timed event.
            assert_eq!(turns, steps + 1, "{kind:?}");
        }
    }

    /// A delay is never shorter than requested.
    #[test]
    fn delay_is_never_short() {
        let timeout = Duration::from_secs(4);
        let mut wheel = Wheel::default();
        let round = wheel.start();
        for (millis, whole_rounds) in [(1, 1), (1_000, 1), (1_001, 2), (5_000, 5)] {
            let due = wheel.round_after(Duration::from_millis(millis), timeout);
            assert_eq!(due - round, whole_rounds + 1, "{millis} ms");
        }
    }
}
