//! Whether other programs want the processor, so that polling does harm.
//!
//! A thread that polls lets others run in between. One that computes then keeps the processor for a whole time
//! slice, whereas a thread that sleeps is woken at once. So after a long yield there is no polling for a while,
//! and for longer each time that it happens again at once.
//!
//! Pure: time enters as instants.

use std::time::{Duration, Instant};

/// A yield that takes this long has given a time slice to somebody.
const LONG: Duration = Duration::from_millis(1);
/// A long yield so soon after a rest has the same cause.
const SOON: Duration = Duration::from_millis(10);
const REST_MAX: Duration = Duration::from_secs(1);

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct Contention {
    /// The last time without polling: its end and its length.
    rest: Option<(Instant, Duration)>,
}

impl Contention {
    pub(crate) fn allows_polling(&self, now: Instant) -> bool {
        self.rest.is_none_or(|(end, _)| end <= now)
    }

    /// Notes from when to when others had the processor.
    pub(crate) fn yielded(&mut self, from: Instant, to: Instant) {
        let took = to.duration_since(from);
        if took >= LONG {
            let again = self.rest.filter(|(end, _)| from < *end + SOON);
            let length = again.map_or(took, |(_, length)| length * 4).min(REST_MAX);
            self.rest = Some((to + length, length));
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
        let (mut contention, start) = (Contention::default(), instant());
        let (mut now, mut lost) = (start, Duration::ZERO);
        while now < start + Duration::from_secs(10) {
            if contention.allows_polling(now) {
                contention.yielded(now, now + SLICE);
                (now, lost) = (now + SLICE, lost + SLICE);
            }
            now += Duration::from_micros(100);
        }
        assert!(lost < Duration::from_millis(100), "{lost:?}");
        assert!(contention.allows_polling(now + REST_MAX), "the machine may be idle again");
    }

    #[test]
    fn rare_delays_stop_polling_for_no_longer_than_they_took() {
        let (mut contention, mut now) = (Contention::default(), instant());
        for _ in 0..10 {
            contention.yielded(now, now + LONG / 2);
            assert!(contention.allows_polling(now + LONG / 2));
            contention.yielded(now, now + SLICE);
            assert!(!contention.allows_polling(now + SLICE));
            assert!(contention.allows_polling(now + 2 * SLICE));
            now += Duration::from_millis(100);
        }
    }
}
