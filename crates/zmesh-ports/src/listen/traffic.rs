//! How many requests of each kind there were, and how long they took.
//!
//! Pure. A kind has names that the code knows, never what a client sent, so their number is limited.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::time::histogram::{Durations, Histogram};

/// Requests since the start.
#[derive(Debug)]
pub(crate) struct Traffic<K>(Mutex<BTreeMap<K, Histogram>>);

impl<K> Default for Traffic<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Copy + Ord> Traffic<K> {
    /// Counts a request whose answer began after this time.
    pub(crate) fn count(&self, kind: K, took: Duration) {
        self.0.lock().entry(kind).or_default().record(took);
    }

    /// What was counted so far.
    pub(crate) fn totals(&self) -> BTreeMap<K, Durations> {
        self.0.lock().iter().map(|(kind, times)| (*kind, times.totals())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_is_counted_by_itself() {
        let traffic = Traffic::default();
        for (kind, millis) in [("GET", 1), ("PUT", 5), ("GET", 60_000)] {
            traffic.count(kind, Duration::from_millis(millis));
        }
        let sums = traffic.totals().into_iter().map(|(kind, found)| (kind, found.sum));
        assert_eq!(sums.collect::<Vec<_>>(), [("GET", 60.001), ("PUT", 0.005)]);
    }
}
