//! Which chunks of a snapshot the receiver requests, and when.
//!
//! Chunks share the link with Raft messages, so they must not queue up in it. The bytes in flight
//! grow while responses are about as quick as the quickest so far, and shrink otherwise.
//!
//! A late chunk may be lost or only slow, and a timeout cannot tell which. So the receiver requests
//! a single byte as a probe. Links deliver in order: whatever was requested before a probe, and is
//! still missing when the probe is answered, was lost.
//!
//! Pure. Invariant: each byte before `next` was received or is requested, once.

use std::collections::VecDeque;
use std::time::Duration;

use zmesh_base::SmallMap;

use crate::time::Time;

/// Maximum number of outstanding chunk requests.
pub(super) const PARTS_ASKED_MAX: usize = 4;
/// The age of a request at which a probe is sent, and the interval between probes.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_millis(400);
/// The size of a chunk on the slowest link.
const PART_BYTES_MIN: u64 = 16 * 1024;
/// How long chunks may wait in the link.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(75);
/// The quickest of this many responses counts, so that a busy sender is not taken for a full link.
const SAMPLES: usize = 4;
/// Maximum number of unanswered probes that are remembered.
const PROBES_MAX: usize = 64;

/// A chunk to request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct ChunkRequest {
    pub(super) offset: u64,
    pub(super) bytes: u64,
}

/// The requests of one transfer.
#[derive(Debug)]
pub(super) struct RequestWindow {
    total: u64,
    /// The offset of the first byte that has not been requested.
    next: u64,
    part_bytes: u64,
    part_bytes_max: u64,
    /// The outstanding chunks, by offset.
    outstanding: SmallMap<u64, OutstandingChunk>,
    /// The number of probes so far, the unanswered ones, and when the last was sent.
    probe_count: u64,
    probes: VecDeque<u64>,
    probed: Time,
    latencies: VecDeque<Duration>,
    latency_min: Duration,
    has_queued: bool,
}

#[derive(Debug)]
struct OutstandingChunk {
    bytes: u64,
    /// When it was requested, and the number of the next probe at that time. `None` if it is due.
    sent: Option<(Time, u64)>,
}

impl RequestWindow {
    pub(super) fn new(total: u64, part_bytes_max: u64) -> Self {
        Self {
            total,
            next: 0,
            part_bytes: PART_BYTES_MIN.min(part_bytes_max),
            part_bytes_max,
            outstanding: SmallMap::new(),
            probe_count: 0,
            probes: VecDeque::new(),
            probed: Time::ZERO,
            latencies: VecDeque::new(),
            latency_min: Duration::MAX,
            has_queued: false,
        }
    }

    /// Makes all outstanding requests due, because the sender may not have them.
    pub(super) fn restart(&mut self) {
        self.outstanding.values_mut().for_each(|chunk| chunk.sent = None);
        self.latencies.clear();
        self.latency_min = Duration::MAX;
    }

    /// Takes the requests that are due.
    pub(super) fn take_requests(&mut self, now: Time) -> Vec<ChunkRequest> {
        while self.outstanding.len() < PARTS_ASKED_MAX && self.next < self.total {
            let bytes = self.part_bytes.min(self.total - self.next);
            self.outstanding.insert(self.next, OutstandingChunk { bytes, sent: None });
            self.next += bytes;
        }
        let mut requests = Vec::new();
        for (offset, chunk) in self.outstanding.iter_mut().filter(|(_, it)| it.sent.is_none()) {
            chunk.sent = Some((now, self.probe_count));
            requests.push(ChunkRequest { offset: *offset, bytes: chunk.bytes });
        }
        if self.poll_timeout().is_some_and(|due| due <= now) {
            requests.push(ChunkRequest { offset: self.probe_offset(self.probe_count), bytes: 1 });
            if self.probes.len() == PROBES_MAX {
                self.probes.pop_front();
            }
            self.probes.push_back(self.probe_count);
            self.probe_count += 1;
            self.probed = now;
        }
        requests
    }

    /// Handles a response. Returns whether it is a chunk that was missing.
    pub(super) fn received(&mut self, offset: u64, bytes: u64, now: Time) -> bool {
        if self.outstanding.get(&offset).is_some_and(|chunk| chunk.bytes == bytes) {
            let sent = self.outstanding.remove(&offset).and_then(|chunk| chunk.sent);
            sent.into_iter().for_each(|(at, _)| self.adapt(now - at));
            return true;
        }
        let is_it = |probe: &u64| bytes == 1 && self.probe_offset(*probe) == offset;
        if let Some(position) = self.probes.iter().position(is_it) {
            let probe = self.probes[position];
            self.probes.drain(..=position);
            for chunk in self.outstanding.values_mut() {
                chunk.sent = chunk.sent.filter(|(_, next_probe)| *next_probe > probe);
            }
        }
        false
    }

    pub(super) fn is_complete(&self) -> bool {
        self.outstanding.is_empty() && self.next == self.total
    }

    /// When the next probe is due.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        let oldest = self.outstanding.values().filter_map(|chunk| Some(chunk.sent?.0)).min()?;
        Some(oldest.max(self.probed) + PROBE_INTERVAL)
    }

    /// The offset tells the probes apart. It is low, because the sender takes it for progress.
    fn probe_offset(&self, probe: u64) -> u64 {
        probe % self.total.min(PART_BYTES_MIN)
    }

    fn adapt(&mut self, latency: Duration) {
        self.latency_min = self.latency_min.min(latency);
        self.latencies.truncate(SAMPLES - 1);
        self.latencies.push_front(latency);
        let delay = self.latencies.iter().min().map_or(latency, |it| *it) - self.latency_min;
        let size = self.part_bytes;
        let size = if delay > QUEUE_DELAY_MAX {
            self.has_queued = true;
            size - size / 8
        } else if latency - self.latency_min > QUEUE_DELAY_MAX / 2 {
            size
        } else {
            size + size / if self.has_queued { 32 } else { 8 }
        };
        self.part_bytes = size.max(PART_BYTES_MIN).min(self.part_bytes_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOTAL: u64 = 10 << 20;

    /// What a transfer over a simulated link has cost.
    struct LinkUse {
        sent: u64,
        seconds: f64,
        queue_max: Duration,
    }

    /// Transfers a file with this delay each way. The link is down for the given milliseconds.
    fn transfer(bytes_per_second: u64, delay: Duration, outage: std::ops::Range<u64>) -> LinkUse {
        let mut window = RequestWindow::new(TOTAL, 256 * 1024);
        let mut arrivals = VecDeque::<(Time, ChunkRequest)>::new();
        let mut idle_from = Time::ZERO;
        let mut cost = LinkUse { sent: 0, seconds: 0.0, queue_max: Duration::ZERO };
        for millis in 1..200_000 {
            let now = Time::from_start(Duration::from_millis(millis));
            while let Some(&(_, chunk)) = arrivals.front().filter(|(at, _)| *at <= now) {
                arrivals.pop_front();
                if !outage.contains(&millis) {
                    window.received(chunk.offset, chunk.bytes, now);
                }
            }
            if window.is_complete() {
                return LinkUse { seconds: millis as f64 / 1e3, ..cost };
            }
            for chunk in window.take_requests(now) {
                let start = idle_from.max(now + delay);
                idle_from =
                    start + Duration::from_micros(chunk.bytes * 1_000_000 / bytes_per_second);
                cost.sent += chunk.bytes;
                cost.queue_max = cost.queue_max.max(idle_from - (now + delay));
                arrivals.push_back((idle_from + delay, chunk));
            }
        }
        panic!("the transfer does not end");
    }

    #[test]
    fn slow_link_carries_each_byte_once_and_leaves_room_for_heartbeats() {
        let cost = transfer(1_000_000, Duration::from_millis(50), 0..0);
        assert!(cost.sent < TOTAL + 100, "{}", cost.sent);
        assert!(cost.seconds < 13.0, "{}", cost.seconds);
        assert!(cost.queue_max < Duration::from_millis(300), "{:?}", cost.queue_max);
    }

    #[test]
    fn transfer_continues_with_a_sender_that_is_further_away() {
        let at = |millis| Time::from_start(Duration::from_millis(millis));
        let mut window = RequestWindow::new(TOTAL, 256 * 1024);
        for (sent, arrived) in [(0, 1), (10, 200)] {
            let chunk = window.take_requests(at(sent))[0];
            assert!(window.received(chunk.offset, chunk.bytes, at(arrived)));
            window.restart();
        }
    }

    #[test]
    fn transfer_resumes_after_an_outage() {
        let cost = transfer(1_000_000, Duration::from_millis(100), 4_000..9_000);
        assert!(cost.sent < TOTAL + TOTAL / 10, "{}", cost.sent);
        assert!(cost.seconds < 21.0, "{}", cost.seconds);
    }

    #[test]
    fn fast_link_gets_the_largest_chunks() {
        let cost = transfer(1_000_000_000, Duration::from_millis(50), 0..0);
        assert!(cost.seconds < 2.0, "{}", cost.seconds);
    }
}
