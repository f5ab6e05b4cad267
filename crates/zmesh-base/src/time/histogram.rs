//! A lock-free latency histogram.
//!
//! Pure. Any thread may record a duration, which costs a linear search of the buckets and two
//! atomic additions.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper bounds of the buckets, in seconds: from a sync on a fast disk to an election on a bad
/// network.
pub const LIMITS: [f64; 17] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5,
    1.0, 2.5, 5.0, 10.0,
];

/// Counts durations in the fixed buckets of [`LIMITS`].
#[derive(Debug, Default)]
pub struct Histogram {
    /// The last bucket counts durations above all limits.
    counts: [AtomicU64; LIMITS.len() + 1],
    nanos: AtomicU64,
}

/// A snapshot of a histogram's totals.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Durations {
    /// The non-cumulative count for each of the [`LIMITS`], followed by the overflow bucket.
    pub counts: [u64; LIMITS.len() + 1],
    /// The sum of all durations, in seconds.
    pub sum: f64,
}

impl Histogram {
    /// Counts one duration.
    pub fn record(&self, took: Duration) {
        self.record_many(took, 1);
    }

    /// Counts one duration several times.
    pub fn record_many(&self, took: Duration, count: u64) {
        let seconds = took.as_secs_f64();
        let bucket = LIMITS.iter().position(|limit| seconds <= *limit).unwrap_or(LIMITS.len());
        self.counts[bucket].fetch_add(count, Ordering::Relaxed);
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.nanos.fetch_add(nanos.saturating_mul(count), Ordering::Relaxed);
    }

    /// The durations counted so far.
    pub fn totals(&self) -> Durations {
        let counts = self.counts.each_ref().map(|count| count.load(Ordering::Relaxed));
        let sum = Duration::from_nanos(self.nanos.load(Ordering::Relaxed)).as_secs_f64();
        Durations { counts, sum }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_counted_up_to_their_limit() {
        let histogram = Histogram::default();
        for micros in [0, 50, 51, 10_000_000, 60_000_000] {
            histogram.record(Duration::from_micros(micros));
        }
        let found = histogram.totals();
        assert_eq!(
            (found.counts[..3].to_vec(), found.counts[16..].to_vec()),
            (vec![2, 1, 0], vec![1, 1])
        );
        assert!((found.sum - 70.000_101).abs() < 1e-9);
    }
}
