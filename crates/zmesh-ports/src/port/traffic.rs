//! The metrics of a port: its connections, and latencies by kind of request.
//!
//! Pure. Kinds are made of static names, never of client input, so their number is bounded.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use zmesh_base::SmallMap;

use super::nats_reports::NatsReports;
use crate::time::histogram::{Durations, Histogram};

/// A server's counters. Clones share the same counters.
#[derive(Clone, Debug)]
pub struct Traffic(Arc<Counters>);

#[derive(Debug)]
struct Counters {
    protocol: &'static str,
    open: AtomicU64,
    opened: AtomicU64,
    refused: AtomicU64,
    nats: OnceLock<Weak<dyn NatsReports>>,
    messages: Mutex<Option<Messages>>,
    /// By request name and outcome.
    requests: Latencies<(&'static str, &'static str)>,
}

impl Traffic {
    pub(super) fn new(protocol: &'static str) -> Self {
        let (open, opened, refused, nats, messages, requests) = Default::default();
        Self(Arc::new(Counters { protocol, open, opened, refused, nats, messages, requests }))
    }

    pub(super) fn count_opened(&self) {
        self.0.open.fetch_add(1, Ordering::Relaxed);
        self.0.opened.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_closed(&self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }

    pub(super) fn count_refused(&self) {
        self.0.refused.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count(&self, request: &'static str, outcome: &'static str, took: Duration) {
        self.0.requests.count((request, outcome), took);
    }

    /// Starts to count requests that were answered together.
    pub(crate) fn batch(&self, took: Duration) -> BatchTally<'_> {
        BatchTally { traffic: self, took, kind: ("", ""), count: 0 }
    }

    /// Publishes the totals of a port that routes messages.
    pub(crate) fn set_messages(&self, totals: Messages) {
        *self.0.messages.lock() = Some(totals);
    }

    /// Returns the totals, if the port routes messages.
    pub(crate) fn messages(&self) -> Option<Messages> {
        *self.0.messages.lock()
    }

    pub(crate) fn set_nats(&self, port: Weak<dyn NatsReports>) {
        self.0.nats.get_or_init(|| port);
    }

    /// Returns the port, if it is a NATS port and still runs.
    pub(crate) fn nats(&self) -> Option<Arc<dyn NatsReports>> {
        self.0.nats.get()?.upgrade()
    }

    /// Returns the number of connections since startup.
    pub(crate) fn opened(&self) -> u64 {
        self.0.opened.load(Ordering::Relaxed)
    }

    /// Returns the name of the protocol.
    pub fn protocol(&self) -> &'static str {
        self.0.protocol
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> u64 {
        self.0.open.load(Ordering::Relaxed)
    }

    /// Returns the number of connections rejected or evicted at the limit since startup.
    pub fn refused(&self) -> u64 {
        self.0.refused.load(Ordering::Relaxed)
    }

    /// Returns the request latencies so far, by request name and outcome.
    pub(crate) fn requests(&self) -> SmallMap<(&'static str, &'static str), Durations> {
        self.0.requests.totals()
    }
}

/// Counts consecutive requests of one kind in one update, at the latest when it is dropped.
pub(crate) struct BatchTally<'a> {
    traffic: &'a Traffic,
    took: Duration,
    kind: (&'static str, &'static str),
    count: u64,
}

impl BatchTally<'_> {
    #[inline]
    pub(crate) fn count(&mut self, request: &'static str, outcome: &'static str) {
        // Equal names at different addresses only end a run early.
        if !(std::ptr::eq(self.kind.0, request) && std::ptr::eq(self.kind.1, outcome)) {
            self.flush();
            self.kind = (request, outcome);
        }
        self.count += 1;
    }

    pub(crate) fn flush(&mut self) {
        if let count @ 1.. = std::mem::take(&mut self.count) {
            let mut all = self.traffic.0.requests.0.lock();
            all.entry(self.kind).or_default().record_many(self.took, count);
        }
    }
}

impl Drop for BatchTally<'_> {
    fn drop(&mut self) {
        self.flush();
    }
}

/// The totals of a port that routes messages between its clients.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Messages {
    pub(crate) received: u64,
    pub(crate) sent: u64,
    /// The size of their headers and payloads.
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
    /// Messages that were meant for a client, but did not get into its buffer.
    pub(crate) dropped: u64,
    pub(crate) slow_consumers: u64,
}

/// A latency histogram per kind of request, since startup.
#[derive(Debug)]
pub(crate) struct Latencies<K>(Mutex<BTreeMap<K, Histogram>>);

impl<K> Default for Latencies<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Copy + Ord> Latencies<K> {
    /// Records a request. `took` is the time until its response started.
    pub(crate) fn count(&self, kind: K, took: Duration) {
        self.0.lock().entry(kind).or_default().record(took);
    }

    /// Returns the totals so far.
    pub(crate) fn totals(&self) -> SmallMap<K, Durations> {
        self.0.lock().iter().map(|(kind, times)| (*kind, times.totals())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_is_counted_separately() {
        let latencies = Latencies::default();
        for (kind, millis) in [("GET", 1), ("PUT", 5), ("GET", 60_000)] {
            latencies.count(kind, Duration::from_millis(millis));
        }
        let sums = latencies.totals().into_iter().map(|(kind, found)| (kind, found.sum));
        assert_eq!(sums.collect::<Vec<_>>(), [("GET", 60.001), ("PUT", 0.005)]);
    }
}
