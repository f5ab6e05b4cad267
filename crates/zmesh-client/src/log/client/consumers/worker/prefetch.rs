//! How many records a worker fetches ahead of its handlers.
//!
//! Short jobs need large batches to share the cost of a fetch, whereas a long job that waits here
//! could be running on another consumer. The duration of recent handlers decides.
//!
//! Pure.

use std::time::Duration;

/// A prefetched record is expected to start within this time, which covers a fetch on a slow disk.
const HORIZON: Duration = Duration::from_millis(25);
/// A prefetched record that has waited this long is released. Well below the minimum ack timeout.
pub(super) const WAIT_MAX: Duration = Duration::from_millis(250);
/// The latest duration has one part in this many in the average.
const SMOOTHING: u32 = 8;

/// An estimate of how fast handlers finish.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Prefetch {
    /// The moving average of the handlers' durations, if it is known.
    average: Option<Duration>,
}

impl Prefetch {
    /// Records the duration of a handler.
    pub(super) fn observe(&mut self, took: Duration) {
        let average = self.average.unwrap_or(took);
        self.average = Some(average - average / SMOOTHING + took / SMOOTHING);
    }

    /// The number of records that `concurrency` handlers start within the [`HORIZON`].
    pub(super) fn records(self, concurrency: usize) -> usize {
        let Some(average) = self.average else { return 0 };
        let records = HORIZON.as_nanos() * concurrency as u128 / average.as_nanos().max(1);
        usize::try_from(records).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_short_jobs_are_prefetched() {
        let mut prefetch = Prefetch::default();
        assert_eq!(prefetch.records(16), 0, "nothing is known yet");
        prefetch.observe(Duration::from_millis(1));
        assert_eq!(prefetch.records(16), 400);
        prefetch.observe(Duration::from_secs(10));
        assert_eq!(prefetch.records(16), 0);
    }
}
