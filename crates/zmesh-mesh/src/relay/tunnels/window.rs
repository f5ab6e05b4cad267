//! The sliding window of a tunnel: numbers the segments, and keeps them until they are acknowledged.
//!
//! A relay that fails loses the packets in its queues, and only the two ends can repeat them.
//!
//! This is go-back-N without a retransmission timer. A path keeps the order of its packets, so a
//! packet whose number is ahead proves that the segments before it are lost, or on an abandoned
//! path. A slow path therefore never causes a second copy.
//!
//! For example, segments 7 and 8 are lost with their relay. The sender probes another path with
//! `number` 9 in `round` 1. The receiver answers that it expects 7 (`received`), and has seen a
//! gap in round 1 (`missed`). The sender repeats 7 and 8 in round 2. Further reports of round 1
//! have no effect.
//!
//! Pure. Invariant: the receiver takes each segment once, and in order.

use std::collections::VecDeque;

use bytes::Bytes;
use zmesh_base::limit::TUNNEL_WINDOW_BYTES;

use super::wire::WindowCounts;

/// The range of the bytes in flight. The largest window fills 300 Mbit/s at a round trip of 100 ms.
const BYTES_MIN: usize = 32 << 10;
const BYTES_FIRST: usize = 256 << 10;
/// Acknowledgements come at least this often, so that a slow path is not taken for a hung one.
const UNASKED_MAX: usize = 64 << 10;
/// What a segment counts in addition to its size, because a relay also limits their number.
const SEGMENT_WEIGHT: usize = 1 << 10;

/// A frame of the tunnel's link.
#[derive(Debug)]
pub(super) struct SentSegment {
    pub(super) frame: Bytes,
    /// The number of messages that it completes.
    pub(super) messages: usize,
}

impl SentSegment {
    fn weight(&self) -> usize {
        self.frame.len() + SEGMENT_WEIGHT
    }
}

/// What a packet means to its receiver.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum PacketArrival {
    /// It has the next segment.
    Next,
    /// It shows a gap that the sender has not been told of.
    Gap,
    Other,
}

/// The segments that one end has sent, and the count of those that it has received.
#[derive(Debug)]
pub(super) struct Window {
    unacknowledged: VecDeque<SentSegment>,
    /// The number of the first of them.
    first: u64,
    /// How many of them were sent in this round, and their weight.
    sent: usize,
    in_flight: usize,
    /// The weight that was sent without asking for an answer.
    unasked: usize,
    size: usize,
    round: u32,
    received: u64,
    missed: u32,
}

impl Window {
    pub(super) fn new() -> Self {
        Self {
            unacknowledged: VecDeque::new(),
            first: 0,
            sent: 0,
            in_flight: 0,
            unasked: 0,
            size: BYTES_FIRST,
            round: 1,
            received: 0,
            missed: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unacknowledged.is_empty()
    }

    /// Whether another segment may be sent, if the window were `extra` bytes larger.
    pub(super) fn has_space(&self, extra: usize) -> bool {
        self.in_flight < self.size.saturating_add(extra)
    }

    /// Whether segments wait to be sent again.
    pub(super) fn is_behind(&self) -> bool {
        self.sent < self.unacknowledged.len()
    }

    pub(super) fn push(&mut self, segment: SentSegment) {
        self.unacknowledged.push_back(segment);
    }

    /// Takes the next segment to send.
    pub(super) fn next(&mut self) -> Option<(WindowCounts, Bytes)> {
        let segment = self.unacknowledged.get(self.sent)?;
        let unasked = self.unasked + segment.weight();
        // Asking after a quarter of the window lets the answer arrive before the window is full.
        let progress = self.progress(unasked >= UNASKED_MAX.min(self.size / 4));
        self.unasked = if progress.asks { 0 } else { unasked };
        self.sent += 1;
        self.in_flight += segment.weight();
        debug_assert!(self.unasked <= self.in_flight, "unasked segments are in flight");
        Some((progress, segment.frame.clone()))
    }

    pub(super) fn progress(&self, asks: bool) -> WindowCounts {
        let Self { round, received, missed, .. } = *self;
        WindowCounts { number: self.first + self.sent as u64, round, received, missed, asks }
    }

    /// Starts a new round at the first unacknowledged segment.
    pub(super) fn go_back(&mut self) {
        self.sent = 0;
        self.in_flight = 0;
        self.unasked = 0;
        self.round = self.round.wrapping_add(1);
    }

    /// Whether the other end's counts can result from what this end has sent. Otherwise a relay has
    /// altered a packet, and the two ends would never agree again.
    pub(super) fn is_plausible(&self, other: WindowCounts) -> bool {
        other.received <= self.first + self.unacknowledged.len() as u64
            && (other.missed < self.round
                || other.missed == self.round && other.received >= self.first)
    }

    /// Applies the other end's acknowledgement, and returns whether it was new. The window grows up
    /// to `share`, and shrinks after a loss, which may be due to a full relay.
    pub(super) fn acknowledge(&mut self, other: WindowCounts, share: usize) -> bool {
        let before = self.first;
        while self.first < other.received
            && let Some(segment) = self.unacknowledged.pop_front()
        {
            self.first += 1;
            // A window that is acknowledged in full grows by half.
            self.size += segment.weight() / 2;
            // A segment of an earlier round may be acknowledged before it is repeated.
            if self.sent > 0 {
                self.sent -= 1;
                self.in_flight -= segment.weight();
            }
        }
        debug_assert!(self.sent <= self.unacknowledged.len(), "segments in flight are kept");
        debug_assert_eq!(self.sent == 0, self.in_flight == 0, "only segments in flight count");
        if other.missed == self.round {
            self.go_back();
            self.size /= 4;
        }
        self.size = self.size.min(share).clamp(BYTES_MIN, TUNNEL_WINDOW_BYTES);
        self.unasked = self.unasked.min(self.in_flight);
        self.first > before
    }

    pub(super) fn arrive(&mut self, other: WindowCounts, has_segment: bool) -> PacketArrival {
        if has_segment && other.number == self.received {
            self.received += 1;
            PacketArrival::Next
        } else if other.number > self.received && other.round > self.missed {
            self.missed = other.round;
            PacketArrival::Gap
        } else {
            PacketArrival::Other
        }
    }

    pub(super) fn into_unacknowledged(self) -> VecDeque<SentSegment> {
        self.unacknowledged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three paths lose packets and lag, and the sender changes between them.
    #[test]
    fn segments_arrive_once_and_in_order() {
        for seed in 0..100 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let frames =
                Vec::from_iter((0..100).map(|byte| Bytes::from(vec![byte; rng.usize(1..9_000)])));
            let mut sender = Window::new();
            let mut receiver = Window::new();
            let mut got = Vec::new();
            for frame in &frames {
                sender.push(SentSegment { frame: frame.clone(), messages: 1 });
            }
            let mut paths = [const { VecDeque::new() }; 3];
            let mut path = 0;
            let mut answers = Vec::new();
            for _ in 0..1_000_000 {
                match rng.u8(..100) {
                    _ if sender.is_empty() => break,
                    0 => path = rng.usize(..3),
                    1 => drop(paths[path].pop_front()),
                    2..5 => paths[path].push_back((sender.progress(true), Bytes::new())),
                    5..25 if sender.has_space(0) => paths[path].extend(sender.next()),
                    25..35 if !answers.is_empty() => {
                        let answer = answers.swap_remove(rng.usize(..answers.len()));
                        assert!(sender.is_plausible(answer), "seed {seed}");
                        sender.acknowledge(answer, 1 << 20);
                    }
                    _ => {
                        let Some((of, frame)) = paths[rng.usize(..3)].pop_front() else { continue };
                        let arrival = receiver.arrive(of, !frame.is_empty());
                        got.extend((arrival == PacketArrival::Next).then_some(frame));
                        let is_answered =
                            (of.asks || arrival == PacketArrival::Gap) && rng.u8(..10) > 0;
                        answers.extend(is_answered.then(|| receiver.progress(false)));
                    }
                }
            }
            assert!(got == frames && sender.is_empty(), "seed {seed}");
        }
    }
}
