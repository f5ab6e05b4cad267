//! Detects back-to-back work, the only load under which polling through a disk write pays.
//!
//! Such polling spends the CPU time of a whole sync to save one wake-up. If each write waits for
//! the previous one, that raises the throughput. If the node is idle between writes anyway, it
//! multiplies the CPU time for a small gain in latency. Counting events cannot tell these cases
//! apart, because moderate load arrives in short bursts; the share of idle time can.
//!
//! Pure: time enters as instants.

use std::time::{Duration, Instant};

/// Work is back to back while less than one part in this many of the time is idle.
const IDLE_SHARE: u32 = 8;
/// How long work must continue after a long idle period to count as back to back.
const BURST_MAX: Duration = Duration::from_millis(5);

/// Whether recent work left almost no idle time.
#[derive(Debug, Default)]
pub struct Saturation {
    /// When the work will have outweighed the idle time so far.
    from: Option<Instant>,
}

impl Saturation {
    /// Records an idle period that ended at `now`.
    pub fn idled(&mut self, length: Duration, now: Instant) {
        let left = self.from.map_or(Duration::ZERO, |from| from.saturating_duration_since(now));
        let left = left.saturating_add(length.saturating_mul(IDLE_SHARE));
        self.from = Some(now + left.min(BURST_MAX));
    }

    /// Whether the work is back to back.
    pub fn is_saturated(&self, now: Instant) -> bool {
        self.from.is_none_or(|from| from <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Alternates idle time and work, in microseconds. Returns in how many of 100 rounds the work
    /// ended as back to back.
    fn saturated_rounds(idle: u64, work: u64) -> usize {
        let mut saturation = Saturation::default();
        #[expect(clippy::disallowed_methods, reason = "any instant will do")]
        let mut now = Instant::now();
        let idle = Duration::from_micros(idle);
        let work = Duration::from_micros(work);
        let round = |_: &u8| {
            now += idle;
            saturation.idled(idle, now);
            now += work;
            saturation.is_saturated(now)
        };
        (0..100).filter(round).count()
    }

    #[test]
    fn short_bursts_are_not_back_to_back_work() {
        assert_eq!(saturated_rounds(500, 500), 0);
        assert_eq!(saturated_rounds(1_000, 3_000), 0);
    }

    #[test]
    fn work_is_back_to_back_despite_short_or_rare_gaps() {
        assert_eq!(saturated_rounds(20, 500), 100);
        assert_eq!(saturated_rounds(60_000_000, 5_000), 100);
    }
}
