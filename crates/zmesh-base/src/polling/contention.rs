//! Detects CPU contention, under which busy polling is harmful.
//!
//! A polling thread yields between polls. If a CPU-bound thread takes over, it keeps the CPU for a
//! whole time slice and delays the poller, whereas a sleeping thread would be woken immediately. So
//! polling backs off after a long yield. The backoff grows if another long yield occurs right after
//! polling resumes.
//!
//! Pure: time enters as instants.

use std::time::{Duration, Instant};

/// A yield that takes this long gave a time slice to another thread.
const LONG_YIELD: Duration = Duration::from_millis(1);
/// A long yield within this time after a backoff is assumed to have the same cause, and increases
/// the backoff.
const RECURRENCE_WINDOW: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The backoff state of busy polling.
#[derive(Debug, Default)]
pub struct Contention {
    /// The end and length of the last backoff.
    backoff: Option<(Instant, Duration)>,
}

impl Contention {
    /// Whether the last backoff has ended.
    pub fn allows_polling(&self, now: Instant) -> bool {
        self.backoff.is_none_or(|(end, _)| end <= now)
    }

    /// Records the start and end of a yield.
    pub fn yielded(&mut self, from: Instant, to: Instant) {
        let took = to.duration_since(from);
        if took >= LONG_YIELD {
            let again = self.backoff.filter(|(end, _)| from < *end + RECURRENCE_WINDOW);
            let length = again.map_or(took, |(_, length)| length * 4).min(BACKOFF_MAX);
            self.backoff = Some((to + length, length));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLICE: Duration = Duration::from_millis(4);

    #[expect(clippy::disallowed_methods, reason = "any instant will do")]
    fn instant() -> Instant {
        Instant::now()
    }

    #[test]
    fn busy_machine_costs_less_than_a_hundredth_of_the_time() {
        let mut contention = Contention::default();
        let start = instant();
        let mut now = start;
        let mut lost = Duration::ZERO;
        while now < start + Duration::from_secs(10) {
            if contention.allows_polling(now) {
                contention.yielded(now, now + SLICE);
                now += SLICE;
                lost += SLICE;
            }
            now += Duration::from_micros(100);
        }
        assert!(lost < Duration::from_millis(100), "{lost:?}");
        assert!(contention.allows_polling(now + BACKOFF_MAX), "the machine may be idle again");
    }

    #[test]
    fn rare_delays_stop_polling_for_no_longer_than_they_took() {
        let mut contention = Contention::default();
        let mut now = instant();
        for _ in 0..10 {
            contention.yielded(now, now + LONG_YIELD / 2);
            assert!(contention.allows_polling(now + LONG_YIELD / 2));
            contention.yielded(now, now + SLICE);
            assert!(!contention.allows_polling(now + SLICE));
            assert!(contention.allows_polling(now + 2 * SLICE));
            now += Duration::from_millis(100);
        }
    }
}
