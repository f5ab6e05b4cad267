//! An in-memory transport that records sent messages in the trace, and duplicates and reorders
//! consensus messages, which Raft must tolerate.
//!
//! User messages are never duplicated or reordered, because no real transport does that.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use zmesh::Address;
use zmesh::keys::AllowList;
use zmesh::transport::memory::MemoryTransport;
use zmesh::transport::{BindError, Counters, Transport};
use zmesh_testkit::trace::Trace;
use zmesh_transport::transport::{DialError, Event, LinkId, Report, Route, RoutingId, SendError};

/// The subject suffix of consensus messages, and the magic prefix of every message.
const CONSENSUS: &[u8] = b".raft";
const MESSAGE: &[u8] = b"ZM\x01";

pub(crate) struct Wire {
    pub(crate) inner: MemoryTransport,
    pub(crate) name: String,
    pub(crate) trace: Trace,
    pub(crate) rng: fastrand::Rng,
    /// The probabilities that a message is duplicated, and that it is swapped with the next one.
    pub(crate) duplicate_rate: f64,
    pub(crate) reorder_rate: f64,
    /// Events to deliver first.
    pub(crate) ready: VecDeque<Event>,
    /// The event that is delayed until after the next one.
    pub(crate) held: Option<Event>,
}

impl Wire {
    /// Applies the faults to a received event. Returns `None` if the event is delayed.
    fn pass(&mut self, event: Event) -> Option<Event> {
        let Event::Message { message, .. } = &event else {
            // The connection of the delayed message may be gone.
            self.held = None;
            return Some(event);
        };
        self.ready.extend(self.held.take());
        let has_faults = self.duplicate_rate > 0.0 || self.reorder_rate > 0.0;
        // A frame can hold several messages, and all must be consensus messages.
        if !has_faults || count(message, CONSENSUS) != count(message, MESSAGE) {
            return Some(event);
        }
        if self.rng.f64() < self.duplicate_rate {
            self.ready.push_back(event.clone());
        }
        if self.ready.is_empty() && self.rng.f64() < self.reorder_rate {
            self.held = Some(event);
            return None;
        }
        Some(event)
    }
}

fn count(message: &[u8], part: &[u8]) -> usize {
    message.windows(part.len()).filter(|window| *window == part).count()
}

impl Transport for Wire {
    fn bind(&mut self, address: &Address) -> Result<Address, BindError> {
        self.inner.bind(address)
    }

    fn unbind(&mut self) {
        self.inner.unbind();
    }

    fn dial(&mut self, link: LinkId, to: &Address, id: RoutingId) -> Result<(), DialError> {
        self.inner.dial(link, to, id)
    }

    fn hang_up(&mut self, link: LinkId) {
        self.held = None;
        self.ready = VecDeque::new();
        self.inner.hang_up(link);
    }

    fn send(&mut self, route: Route, message: &Bytes) -> Result<(), SendError> {
        self.trace.message(&self.name, message);
        self.inner.send(route, message)
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Event> {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return Poll::Ready(event);
            }
            let Poll::Ready(event) = self.inner.poll_event(cx) else { return Poll::Pending };
            if let Some(event) = self.pass(event) {
                return Poll::Ready(event);
            }
        }
    }

    fn next_report(&mut self) -> Option<Report> {
        self.inner.next_report()
    }

    fn allow(&mut self, allowed: Arc<AllowList>) {
        self.inner.allow(allowed);
    }

    fn counters(&self) -> Counters {
        self.inner.counters()
    }
}
