//! Limits how many messages a peer may send per second.
//!
//! Pure: time enters as `now`. The algorithm is the generic cell rate algorithm (ITU-T I.371): a
//! token bucket whose state is one point in time.

use std::num::NonZeroU32;
use std::time::Duration;

use zmesh_base::Time;

/// The bucket's capacity, expressed as the time it takes to refill.
const BURST: Duration = Duration::from_secs(1);

/// The token bucket of one link.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rate {
    /// When the bucket is full again.
    full_at: Time,
}

impl Rate {
    /// Takes a token for one message, if one is available. The bucket starts with `per_second`
    /// tokens and refills at that rate.
    pub fn take(&mut self, now: Time, per_second: NonZeroU32) -> bool {
        let full_at = self.full_at.max(now) + BURST / per_second.get();
        let is_available = full_at - now <= BURST;
        if is_available {
            self.full_at = full_at;
        }
        is_available
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bucket allows one full burst, then the refill rate. A pause does not increase the burst.
    #[test]
    fn rate_is_limited_and_a_pause_does_not_raise_the_burst() {
        let per_second = NonZeroU32::new(100).unwrap();
        let mut rate = Rate::default();
        let mut taken = |at_ms| {
            let now = Time::from_start(Duration::from_millis(at_ms));
            (0..1_000).filter(|_| rate.take(now, per_second)).count()
        };
        assert_eq!(taken(1_000), 100);
        assert_eq!(taken(1_000), 0);
        assert_eq!(taken(1_050), 5);
        assert_eq!(taken(1_055), 0);
        assert_eq!(taken(60_000), 100);
    }
}
