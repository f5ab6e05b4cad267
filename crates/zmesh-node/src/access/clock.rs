//! The cluster's time, as a node without a replica knows it.
//!
//! The node asks a source of its policy, and continues from the answer on its monotonic clock. So a
//! wrong wall clock neither ends a credential nor prolongs it.
//!
//! Pure: both clocks are passed in.

use std::time::{Duration, SystemTime};

use zmesh_base::Time;
use zmesh_base::backoff::ExponentialBackoff;
use zmesh_protocol::replica::stamp::CLOCK_SKEW_MAX;

/// The time between two questions. It is the shortest while the wall clock contradicts the last
/// answer, because either may have been corrected, and the longest while they agree.
const INTERVAL: ExponentialBackoff = ExponentialBackoff::from_millis(2_000, 600_000);

#[derive(Debug, Default)]
pub(super) struct RemoteClock {
    /// When the last answer arrived, and the time in it.
    answer: Option<(Time, SystemTime)>,
    asked_at: Option<Time>,
    /// The questions since that answer.
    unanswered: u32,
}

impl RemoteClock {
    /// Records a question, and returns how many before it were not answered.
    pub(super) fn ask(&mut self, now: Time) -> u32 {
        let earlier = self.unanswered;
        self.asked_at = Some(now);
        self.unanswered = earlier.saturating_add(1);
        earlier
    }

    pub(super) fn answered(&mut self, now: Time, time: SystemTime) {
        self.answer = Some((now, time));
        self.unanswered = 0;
    }

    /// The cluster's time, if any source has answered.
    pub(super) fn time(&self, now: Time) -> Option<SystemTime> {
        self.answer.and_then(|(at, time)| time.checked_add(now.saturating_since(at)))
    }

    /// Whether it is time to ask.
    pub(super) fn is_due(&self, now: Time, wall: SystemTime) -> bool {
        let agrees = self.time(now).is_some_and(|time| is_near(time, wall));
        let interval = INTERVAL.without_jitter(if agrees { u32::MAX } else { self.unanswered });
        self.asked_at.is_none_or(|at| now.saturating_since(at) >= interval)
    }
}

/// Whether two clocks differ by no more than the measurement may.
pub(super) fn is_near(one: SystemTime, other: SystemTime) -> bool {
    let apart: Duration = one.duration_since(other).unwrap_or_else(|behind| behind.duration());
    apart <= CLOCK_SKEW_MAX
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn node_asks_rarely_unless_its_wall_clock_contradicts_the_answer() {
        let at = |seconds| Time::default() + Duration::from_secs(seconds);
        let wall = |seconds: u64| UNIX_EPOCH + Duration::from_secs(1_000 + seconds);
        let mut clock = RemoteClock::default();
        assert!(clock.is_due(at(0), wall(0)));
        clock.ask(at(0));
        clock.answered(at(0), wall(0));
        assert_eq!(clock.time(at(599)), Some(wall(599)));
        assert!(!clock.is_due(at(599), wall(599)) && clock.is_due(at(600), wall(600)));
        assert!(!clock.is_due(at(1), wall(90)) && clock.is_due(at(2), wall(90)));

        assert_eq!([clock.ask(at(2)), clock.ask(at(6))], [0, 1]);
        assert!(!clock.is_due(at(13), wall(90)) && clock.is_due(at(14), wall(90)), "no backoff");
    }
}
