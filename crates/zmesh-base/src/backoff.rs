//! Exponential backoff with jitter: how long to wait before the next attempt.
//!
//! Pure: the caller counts the attempts and passes the randomness in, so that a simulation replays
//! from its seed.

use std::time::Duration;

/// A delay that doubles with each retry, up to a limit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ExponentialBackoff {
    /// The delay before the first retry.
    pub first: Duration,
    /// The limit, which also applies to the first delay.
    pub longest: Duration,
}

impl ExponentialBackoff {
    /// A backoff with these bounds in milliseconds.
    pub const fn from_millis(first: u64, longest: u64) -> Self {
        Self { first: Duration::from_millis(first), longest: Duration::from_millis(longest) }
    }

    /// The delay after `retries` earlier retries, with [`jitter`].
    pub fn delay(self, retries: u32, random: f64) -> Duration {
        jitter(self.without_jitter(retries), random)
    }

    /// The full delay after `retries` earlier retries: for timeouts, and for callers that cannot
    /// fail in lockstep.
    pub fn without_jitter(self, retries: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(retries)).min(self.longest)
    }
}

/// Callers that failed together should not retry together, so this shortens `delay` by up to half.
/// `random` is from 0 to 1.
pub fn jitter(delay: Duration, random: f64) -> Duration {
    delay.mul_f64(0.5 + random / 2.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: ExponentialBackoff = ExponentialBackoff::from_millis(20, 100);

    #[test]
    fn delay_doubles_up_to_the_limit() {
        let delays = [0, 1, 2, 3, 32, u32::MAX].map(|it| BACKOFF.without_jitter(it).as_millis());
        assert_eq!(delays, [20, 40, 80, 100, 100, 100]);
        assert_eq!(ExponentialBackoff::from_millis(20, 5).without_jitter(0).as_millis(), 5);
    }

    #[test]
    fn jitter_takes_at_most_half_and_never_adds() {
        assert_eq!([0.0, 0.5, 1.0].map(|it| BACKOFF.delay(1, it).as_millis()), [20, 30, 40]);
    }
}
