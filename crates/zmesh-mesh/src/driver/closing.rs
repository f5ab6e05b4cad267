//! Shell: The last phase of a driver: gets the accepted messages to the peers, and closes the
//! transport.
//!
//! It needs no running runtime, so it also works while the runtime shuts down. Closing a socket
//! discards the data in its send buffer if the peer sends anything afterwards, so the sockets stay
//! open until the peers have closed them or have been quiet for a while.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::{SmallMap, Time};
use zmesh_transport::transport::{Linger, Route, SendError, Transport};

/// The time between two steps.
pub(super) const STEP: Duration = Duration::from_millis(1);
/// How long a peer is assumed to need for one message, and for one byte.
const TRANSIT_PER_MESSAGE: Duration = Duration::from_micros(100);
const TRANSIT_PER_BYTE: Duration = Duration::from_micros(1);
/// How long a peer may take to answer a goodbye by closing its socket.
const GOODBYE_WAIT: Duration = Duration::from_millis(50);
/// The longest wait for peers that are quiet.
const QUIET_MAX: Duration = Duration::from_millis(250);

/// Estimates until when the messages that were passed to the transport are in transit. A node that
/// has sent little can then close without waiting.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Transit {
    until: Time,
}

impl Transit {
    pub(super) fn add(&mut self, now: Time, messages: usize, bytes: usize) {
        let count = |count| u32::try_from(count).unwrap_or(u32::MAX);
        let needed = TRANSIT_PER_MESSAGE * count(messages) + TRANSIT_PER_BYTE * count(bytes);
        self.until = (self.until.max(now) + needed).min(now + QUIET_MAX);
    }
}

/// The progress of closing a transport.
#[derive(Debug)]
pub(super) struct Closing {
    /// The frames that the transport has not accepted yet.
    frames: SmallMap<Route, VecDeque<Bytes>>,
    transit: Transit,
    /// How long the peers must be quiet, and since when they have been.
    quiet: (Duration, Time),
    /// When the transport last accepted a frame.
    pub(super) progress_at: Time,
    is_closed: bool,
}

impl Closing {
    pub(super) fn new(now: Time, unsent: Vec<(Route, Bytes)>, transit: Transit) -> Self {
        let mut frames: SmallMap<_, VecDeque<_>> = SmallMap::new();
        for (route, frame) in unsent {
            frames.entry(route).or_default().push_back(frame);
        }
        let quiet = (transit.until - now, now);
        Self { frames, transit, quiet, progress_at: now, is_closed: false }
    }

    /// For a node that has passed all its frames to the transport, and can wait without blocking.
    pub(super) fn after_goodbyes(now: Time, transit: Transit) -> Self {
        Self::new(now, Vec::new(), Transit { until: transit.until.max(now + GOODBYE_WAIT) })
    }

    /// Does what is possible without waiting, and returns whether the transport is closed. The
    /// caller gives up after `limit`.
    pub(super) fn step(
        &mut self,
        now: Time,
        transport: &mut dyn Transport,
        limit: Duration,
    ) -> bool {
        if !self.is_closed {
            self.send(now, transport);
            let is_complete = self.frames.is_empty();
            match transport.linger(is_complete) {
                Linger::Busy => self.quiet.1 = now,
                Linger::Done => self.is_closed = true,
                Linger::Quiet => self.is_closed = is_complete && now - self.quiet.1 >= self.quiet.0,
            }
        }
        self.is_closed && transport.close(limit)
    }

    fn send(&mut self, now: Time, transport: &mut dyn Transport) {
        self.frames.retain(|&route, frames| {
            while let Some(frame) = frames.front() {
                match transport.send(route, frame) {
                    Ok(()) => self.transit.add(now, 1, frame.len()),
                    Err(SendError::Full) => return true,
                    // Later frames must not arrive without this one.
                    Err(_) => return false,
                }
                self.quiet = (self.quiet.0.max(self.transit.until - now), now);
                self.progress_at = now;
                frames.pop_front();
            }
            false
        });
    }
}
