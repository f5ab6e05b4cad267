//! Schedules the start of operations.
//!
//! In a closed loop, each worker starts its next operation when the previous one completes. In an
//! open loop, operations start at a fixed rate regardless of earlier ones, and latency is measured
//! from the scheduled start, so that it includes any time spent behind a stall. Otherwise a
//! benchmark omits exactly the requests that a stall would have hit (Gil Tene's coordinated
//! omission).
//!
//! Pure: times are relative to the start of the run.

use std::time::Duration;

/// The rate and time window of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct BenchSchedule {
    /// Operations started per second; `None` for a closed loop.
    pub(super) rate: Option<u32>,
    /// Operations before this time are not counted.
    pub(super) warm_up: Duration,
    /// No operation starts after this time.
    pub(super) end: Duration,
}

impl BenchSchedule {
    /// Returns the scheduled start of operation `number`, counted from 0, or `None` if the run is
    /// over. In a closed loop, the start is `now`.
    pub(super) fn intended(&self, number: u64, now: Duration) -> Option<Duration> {
        let at = match self.rate {
            // The result fits into `u64` nanoseconds for runs of up to several centuries.
            Some(rate) => {
                let nanos = u128::from(number) * 1_000_000_000 / u128::from(rate.max(1));
                Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
            }
            None => now,
        };
        (at < self.end).then_some(at)
    }

    /// Counts the operations that were due between the warm-up and `now` but never started, because
    /// no worker was free. `next` is the number of the first operation not started.
    pub(super) fn not_begun(&self, next: u64, now: Duration) -> u64 {
        let Some(rate) = self.rate else { return 0 };
        let scheduled_before = |time: Duration| {
            let nanos = time.min(self.end).as_nanos() * u128::from(rate);
            u64::try_from(nanos.div_ceil(1_000_000_000)).unwrap_or(u64::MAX)
        };
        scheduled_before(now).saturating_sub(next.max(scheduled_before(self.warm_up)))
    }

    /// Whether an operation scheduled at this time is counted.
    pub(super) fn counts(&self, at: Duration) -> bool {
        (self.warm_up..self.end).contains(&at)
    }

    /// Returns the length of the measured window.
    pub(super) fn counted(&self) -> Duration {
        self.end - self.warm_up
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// An open loop's start times do not depend on the current time. A closed loop starts each
    /// operation immediately.
    #[test]
    fn open_loop_keeps_its_times() {
        let open = BenchSchedule { rate: Some(1_000), warm_up: SECOND, end: 3 * SECOND };
        let times = (0..).map_while(|number| open.intended(number, 9 * SECOND));
        let times: Vec<_> = times.collect();
        assert_eq!(times.len(), 3_000);
        assert_eq!(times[1_500], Duration::from_millis(1_500));
        assert_eq!(times.iter().filter(|at| open.counts(**at)).count(), 2_000);
        assert_eq!(open.counted(), 2 * SECOND);
        assert_eq!(open.not_begun(2_900, 9 * SECOND), 100, "nothing is scheduled after the end");
        assert_eq!(open.not_begun(10, 9 * SECOND), 2_000, "the warm-up is not counted");
        assert_eq!(open.not_begun(1_500, SECOND + SECOND / 2), 0);

        let closed = BenchSchedule { rate: None, ..open };
        assert_eq!(closed.not_begun(0, 9 * SECOND), 0);
        assert_eq!(closed.intended(7, SECOND), Some(SECOND));
        assert_eq!(closed.intended(7, 3 * SECOND), None);
    }
}
