//! Shell: What waits to be sent to each client, and the eviction of slow consumers.
//!
//! A publisher appends to an outbox. The client's own task exchanges it for an empty one and writes
//! it, so everything that accumulated meanwhile leaves in one system call.

use std::task::{Context, Poll, Waker};

use tokio::sync::watch;
use zmesh_base::limit::NATS_LAG_BYTES;

use super::decoder::Message;
use super::frame::{self, Frame};
use super::info::ClientTransport;
use super::permit::Permit;
use super::subscriptions::ClientId;
use super::unanswered::Unanswered;
use crate::access::Identity;
use crate::codec::Sink;
use crate::port::caller::Caller;
use crate::port::output::Output;
use crate::port::traffic::Messages;

/// The size of an outbox at which publishers let its client catch up.
const CONGESTED_BYTES: usize = 256 << 10;
/// The output for all clients after which a publisher yields, so that they can write it.
const BURST_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(super) struct Outboxes {
    /// The port's own caller, which reserves the memory.
    caller: Caller,
    slots: Vec<Option<NodeOutbox>>,
    free: Vec<usize>,
    /// The current message with and without its headers, each encoded on first use.
    frames: [Frame; 2],
    pub(super) totals: Messages,
    /// The bytes added to all outboxes since the last [`Pause::Yield`].
    added: usize,
    /// A recipient of the current message that is congested.
    congested: Option<ClientId>,
    /// The clients that were evicted, for the caller to take.
    pub(super) evicted: Vec<ClientId>,
}

/// What a publisher should wait for before its next message.
#[derive(Clone, Copy, Debug)]
pub(super) enum Pause {
    /// Until this client takes its outbox.
    For(ClientId),
    /// Until every client has had a turn.
    Yield,
}

#[derive(Debug, Default)]
pub(super) struct NodeOutbox {
    serial: u64,
    output: Output,
    /// The number of messages in `output`.
    messages: u64,
    /// The size of the previous output, which is being written.
    writing: usize,
    waker: Option<Waker>,
    is_evicted: bool,
    /// Whether the connection is closing, so that messages must go elsewhere.
    pub(super) is_dismissed: bool,
    /// Whether a publisher has waited in vain since the last exchange.
    is_stalled: bool,
    pub(super) supports_headers: bool,
    /// Its receivers are in [`DrainHolds`](super::hub::DrainHolds).
    pub(super) drain_holds: watch::Sender<()>,
    /// The client's transport, once it accepts an `INFO` at any time.
    pub(super) accepts_info: Option<ClientTransport>,
    pub(super) unanswered: Unanswered,
    /// `None` if the client may do everything.
    pub(super) permit: Option<Box<Permit>>,
    /// `None` until the client has authenticated.
    pub(super) identity: Option<Identity>,
}

impl Outboxes {
    pub(super) fn new(caller: Caller) -> Self {
        let (slots, free, frames, totals, added, congested, evicted) = Default::default();
        caller.traffic().set_messages(totals);
        Self { caller, slots, free, frames, totals, added, congested, evicted }
    }

    pub(super) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Adds a client with a serial number that no other has had.
    pub(super) fn open(&mut self, serial: u64) -> ClientId {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.slots[slot] = Some(NodeOutbox { serial, ..NodeOutbox::default() });
        ClientId { slot, serial }
    }

    pub(super) fn close(&mut self, client: ClientId) {
        self.totals.dropped += self.slots[client.slot].take().map_or(0, |it| it.messages);
        self.free.push(client.slot);
        self.caller.traffic().set_messages(self.totals);
    }

    pub(super) fn get(&mut self, client: ClientId) -> Option<&mut NodeOutbox> {
        self.slots[client.slot].as_mut().filter(|it| it.serial == client.serial)
    }

    pub(super) fn peek(&self, client: ClientId) -> Option<&NodeOutbox> {
        self.slots[client.slot].as_ref().filter(|it| it.serial == client.serial)
    }

    /// Counts a message that a client has published.
    pub(super) fn count_received(&mut self, client: ClientId, message: &Message<'_>) {
        self.totals.received += 1;
        self.totals.received_bytes += (message.headers.len() + message.payload.len()) as u64;
        let clock = self.caller.clock();
        self.get(client).into_iter().for_each(|it| it.unanswered.sent(message, || clock.now()));
    }

    /// Sends a control line.
    pub(super) fn send_line(&mut self, client: ClientId, line: &[u8]) {
        self.put(client, |out| out.copy(line));
    }

    /// Sends an `INFO` to all clients of a transport that accept one. `line` gets the client's
    /// serial number.
    pub(super) fn inform(&mut self, transport: ClientTransport, line: impl Fn(u64) -> Vec<u8>) {
        for slot in 0..self.slots.len() {
            if let Some(NodeOutbox { serial, accepts_info, .. }) = self.slots[slot]
                && accepts_info == Some(transport)
            {
                self.send_line(ClientId { slot, serial }, &line(serial));
            }
        }
    }

    /// Runs `deliver` with a function that sends `message` to one subscriber and returns whether
    /// the subscriber accepted it. Returns the pause that the publisher should then make.
    pub(super) fn with_message(
        &mut self,
        message: &Message<'_>,
        is_call: bool,
        deliver: impl FnOnce(&mut dyn FnMut(ClientId, &[u8]) -> bool),
    ) -> Option<Pause> {
        let accepts = |outbox: &mut NodeOutbox| {
            outbox.permit.as_mut().is_none_or(|it| it.accepts(message, is_call))
        };
        self.with_frames(message, message, accepts, deliver)
    }

    /// Like [`with_message`](Self::with_message), with another test than the client's permit.
    /// `counted` stands for the message among the client's unanswered requests.
    pub(super) fn with_frames(
        &mut self,
        message: &Message<'_>,
        counted: &Message<'_>,
        accepts: impl Fn(&mut NodeOutbox) -> bool,
        deliver: impl FnOnce(&mut dyn FnMut(ClientId, &[u8]) -> bool),
    ) -> Option<Pause> {
        self.congested = None;
        let mut frames = std::mem::take(&mut self.frames);
        let clock = self.caller.clock();
        deliver(&mut |client, sid| {
            let Some(outbox) = self.get(client).filter(|it| !it.is_dismissed) else { return false };
            if !accepts(outbox) {
                return false;
            }
            let is_stripped = !outbox.supports_headers && !message.headers.is_empty();
            outbox.messages += 1;
            outbox.unanswered.received(counted, || clock.now());
            let header_bytes = if is_stripped { 0 } else { message.headers.len() };
            self.totals.sent_bytes += (header_bytes + message.payload.len()) as u64;
            let frame = &mut frames[usize::from(is_stripped)];
            if frame.is_empty() {
                frame.set(&if is_stripped {
                    Message { headers: &[], ..*message }
                } else {
                    *message
                });
            }
            self.put(client, |out| frame.emit(sid, out))
        });
        frames.iter_mut().for_each(Frame::clear);
        self.frames = frames;
        let is_burst = self.added > BURST_BYTES;
        self.added = if is_burst { 0 } else { self.added };
        self.congested.map(Pause::For).or_else(|| is_burst.then_some(Pause::Yield))
    }

    /// Exchanges a client's outbox for `empty`. Returns whether the client was evicted.
    pub(super) fn exchange(&mut self, client: ClientId, empty: &mut Output) -> bool {
        let Some(outbox) = self.get(client) else { return true };
        std::mem::swap(&mut outbox.output, empty);
        outbox.writing = empty.len();
        outbox.is_stalled = false;
        let messages = std::mem::take(&mut outbox.messages);
        let is_evicted = outbox.is_evicted;
        self.totals.sent += messages;
        self.caller.traffic().set_messages(self.totals);
        is_evicted
    }

    /// Waits until a client that has written its previous output has more.
    pub(super) fn poll_ready(&mut self, client: ClientId, cx: &Context<'_>) -> Poll<()> {
        let outbox = self.get(client).filter(|it| it.output.len() == 0 && !it.is_evicted);
        let Some(outbox) = outbox else { return Poll::Ready(()) };
        outbox.writing = 0;
        outbox.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Stops waiting for all clients that are congested now, until each takes its outbox.
    pub(super) fn stall_congested(&mut self) {
        self.slots.iter_mut().flatten().for_each(|it| it.is_stalled |= it.is_congested());
    }

    /// Closes a connection once its outbox is written. Most clients would not reconnect after an
    /// error.
    pub(super) fn hang_up(&mut self, client: ClientId) {
        let Some(outbox) = self.get(client).filter(|it| !it.is_evicted) else { return };
        outbox.is_evicted = true;
        outbox.wake();
        self.evicted.push(client);
    }

    /// Appends to an outbox. If memory runs out, the client with the largest outbox is evicted.
    #[inline]
    fn put(&mut self, client: ClientId, encode: impl Fn(&mut dyn Sink)) -> bool {
        loop {
            let outbox = self.slots[client.slot].as_mut();
            let outbox = outbox.filter(|it| it.serial == client.serial && !it.is_evicted);
            let Some(outbox) = outbox else { return false };
            let before = outbox.output.len();
            if before + outbox.writing > NATS_LAG_BYTES {
                self.evict(client);
            } else if outbox.output.put(&self.caller, &encode).is_err() {
                self.evict(self.slowest().unwrap_or(client));
            } else {
                self.added += outbox.output.len() - before;
                if outbox.is_congested() {
                    self.congested = Some(client);
                }
                outbox.wake();
                return true;
            }
        }
    }

    /// The client with the largest outbox, if that is large enough to be worth evicting.
    fn slowest(&self) -> Option<ClientId> {
        let all = self.slots.iter().enumerate().filter_map(|(slot, it)| Some((slot, it.as_ref()?)));
        let (slot, outbox) = all.max_by_key(|(_, it)| it.output.len())?;
        (outbox.output.len() > CONGESTED_BYTES).then_some(ClientId { slot, serial: outbox.serial })
    }

    /// Replaces a client's messages with the error, after which its connection closes.
    fn evict(&mut self, client: ClientId) {
        let Some(outbox) = self.slots[client.slot].as_mut() else { return };
        let pending = outbox.output.len() + outbox.writing;
        tracing::warn!(client = client.serial, pending, "NATS: disconnecting a slow consumer");
        outbox.output = Output::default();
        outbox.is_evicted = true;
        let error = frame::error("Slow Consumer");
        let _needs_no_memory = outbox.output.put(&self.caller, |out| out.copy(&error));
        outbox.wake();
        self.totals.dropped += std::mem::take(&mut outbox.messages);
        self.totals.slow_consumers += 1;
        self.caller.traffic().set_messages(self.totals);
        self.evicted.push(client);
    }
}

impl NodeOutbox {
    /// Whether publishers should wait for the next exchange.
    pub(super) fn is_congested(&self) -> bool {
        self.is_full() && !self.is_stalled
    }

    /// Whether messages that can wait in a stream should.
    pub(super) fn is_full(&self) -> bool {
        self.output.len() > CONGESTED_BYTES
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}
