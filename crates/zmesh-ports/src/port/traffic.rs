//! Request counts and latencies, by kind of request.
//!
//! Pure. Kinds are made of static names, never of client input, so their number is bounded.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::time::histogram::{Durations, Histogram};

/// A latency histogram per kind of request, since startup.
#[derive(Debug)]
pub(crate) struct Traffic<K>(Mutex<BTreeMap<K, Histogram>>);

impl<K> Default for Traffic<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Copy + Ord> Traffic<K> {
    /// Records a request. `took` is the time until its response started.
    pub(crate) fn count(&self, kind: K, took: Duration) {
        self.0.lock().entry(kind).or_default().record(took);
    }

    /// Returns the totals so far.
    pub(crate) fn totals(&self) -> BTreeMap<K, Durations> {
        self.0.lock().iter().map(|(kind, times)| (*kind, times.totals())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_is_counted_separately() {
        let traffic = Traffic::default();
        for (kind, millis) in [("GET", 1), ("PUT", 5), ("GET", 60_000)] {
            traffic.count(kind, Duration::from_millis(millis));
        }
        let sums = traffic.totals().into_iter().map(|(kind, found)| (kind, found.sum));
        assert_eq!(sums.collect::<Vec<_>>(), [("GET", 60.001), ("PUT", 0.005)]);
    }
}
