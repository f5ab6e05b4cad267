//! Shell: Time for the state machines, which receive it as a parameter.
//!
//! [`Time`] is monotonic and counts from an arbitrary start, so that a simulation can begin at
//! zero and a test can do arithmetic. Only modules marked `Shell:` read a clock, through [`Clock`].

pub mod histogram;

use std::fmt;
use std::ops::{Add, Sub};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The longest time that every platform can add to an instant.
const NEVER: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// A point in monotonic time, counted from the start of the process or of the simulation.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Time(Duration);

impl Time {
    /// The start of the process or simulation.
    pub const ZERO: Self = Self(Duration::ZERO);

    /// The point `since_start` after the start.
    pub const fn from_start(since_start: Duration) -> Self {
        Self(since_start)
    }

    /// The time elapsed from the start to this point.
    pub const fn since_start(self) -> Duration {
        self.0
    }

    /// Time from `earlier` to this point; zero when `earlier` is later.
    #[inline]
    pub fn saturating_since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for Time {
    type Output = Self;

    #[inline]
    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration))
    }
}

impl Sub for Time {
    type Output = Duration;

    #[inline]
    fn sub(self, earlier: Self) -> Duration {
        self.saturating_since(earlier)
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.3}s", self.0.as_secs_f64())
    }
}

/// Reads the monotonic clock of the runtime, so that paused test time works too.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: tokio::time::Instant,
}

impl Clock {
    /// Creates a clock that reads zero now.
    pub fn start() -> Self {
        Self { start: tokio::time::Instant::now() }
    }

    /// Time since the start.
    #[inline]
    pub fn now(&self) -> Time {
        Time(self.start.elapsed())
    }

    /// Converts `time` to a runtime instant, for use with `sleep_until`. An instant cannot
    /// represent every time, so "never" becomes 30 years after the start.
    pub fn instant(&self, time: Time) -> tokio::time::Instant {
        self.start + time.0.min(NEVER)
    }
}

/// Reads the wall clock, which may jump and may differ between machines.
#[derive(Clone, Debug, Default)]
pub struct Wall(Option<Arc<Simulated>>);

#[derive(Debug)]
struct Simulated {
    clock: Clock,
    /// The wall-clock time when `clock` reads zero, in milliseconds since the Unix epoch.
    start_ms: AtomicU64,
}

impl Wall {
    /// The system clock.
    pub fn system() -> Self {
        Self(None)
    }

    /// A simulated clock that starts at this time since the Unix epoch, advances with the runtime's
    /// clock, and can be adjusted.
    pub fn set_by_hand(since_1970: Duration) -> Self {
        let start_ms = AtomicU64::new(millis(since_1970));
        Self(Some(Arc::new(Simulated { clock: Clock::start(), start_ms })))
    }

    /// Makes a simulated clock jump by `by_ms` milliseconds. Has no effect on the system clock.
    pub fn jump(&self, by_ms: i64) {
        if let Some(Simulated { start_ms, .. }) = self.0.as_deref() {
            let start = start_ms.load(Ordering::Relaxed);
            start_ms.store(start.saturating_add_signed(by_ms), Ordering::Relaxed);
        }
    }

    /// Milliseconds since the Unix epoch.
    pub fn unix_ms(&self) -> u64 {
        match self.0.as_deref() {
            Some(Simulated { clock, start_ms }) => {
                start_ms.load(Ordering::Relaxed).saturating_add(millis(clock.now().since_start()))
            }
            None => millis(system_time()),
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn system_time() -> Duration {
    #[expect(clippy::disallowed_methods, reason = "the one place that reads the wall clock")]
    let now = std::time::SystemTime::now();
    now.duration_since(std::time::UNIX_EPOCH).unwrap_or_default()
}

/// The earlier of two deadlines, where `None` means never.
#[inline]
pub fn earliest(a: Option<Time>, b: Option<Time>) -> Option<Time> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (a, b) => a.or(b),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A simulated clock advances and jumps in both directions, but not to before the Unix epoch.
    #[tokio::test(start_paused = true)]
    async fn simulated_wall_clock_advances_and_jumps() {
        let wall = Wall::set_by_hand(Duration::from_secs(100));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(wall.unix_ms(), 101_000);
        wall.jump(-2_000);
        wall.clone().jump(500);
        assert_eq!(wall.unix_ms(), 99_500);
        wall.jump(i64::MIN);
        assert_eq!(wall.unix_ms(), 1_000, "the time elapsed since the start");
    }

    /// `None` is "never", not "now".
    #[test]
    fn earliest_prefers_any_deadline_to_none() {
        let one = Time::from_start(Duration::from_secs(1));
        assert_eq!(earliest(None, Some(one)), Some(one));
        assert_eq!(earliest(Some(one), Some(Time::ZERO)), Some(Time::ZERO));
        assert_eq!(earliest(None, None), None);
    }
}
