//! Planted mistakes in clocks, messages and snapshots.

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use zmesh_base::Time;
use zmesh_replica::{StateMachine, image_bytes};
use zmesh_storage::consensus::wire::{self, Envelope};

use crate::replicas::ledger::{Ledger, in_sessions};

/// The clock of one node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    /// The clock's last reading, and the true time of that reading.
    pub(super) now: Time,
    pub(super) seen: Time,
    /// True seconds per second of this clock.
    pub(super) slowness: u32,
}

impl Clock {
    pub(super) fn at(now: Time) -> Self {
        Self { now, seen: now, slowness: 1 }
    }

    /// The clock's reading at true time `now`.
    pub(super) fn read(&self, now: Time) -> Time {
        self.now + now.saturating_since(self.seen) / self.slowness
    }

    /// Takes a reading, and sets whether the clock runs slowly from now on.
    pub(super) fn update(&mut self, now: Time, is_slow: bool) {
        self.now = self.read(now);
        self.seen = now;
        self.slowness = if is_slow { 8 } else { 1 };
    }
}

/// Forges the response of a follower that has appended all of the in-flight `frame`.
pub(super) fn acknowledge(envelope: Envelope, frame: &Bytes) -> Option<Bytes> {
    let messages = wire::decode(frame, envelope).ok()?;
    let append = messages.iter().rfind(|it| it.get_msg_type() == MessageType::MsgAppend)?;
    let mut answer = Message::default();
    answer.set_msg_type(MessageType::MsgAppendResponse);
    answer.term = append.term;
    answer.from = envelope.to;
    answer.to = envelope.from;
    answer.index = append.index + append.entries.len() as u64;
    let back = Envelope { from: envelope.to, to: envelope.from, ..envelope };
    wire::encode(back, &[answer]).pop()
}

/// Removes the sessions from a snapshot image.
pub(super) fn without_sessions(image: &[u8], ledger: impl Fn() -> Ledger) -> Vec<u8> {
    let mut whole = in_sessions(ledger());
    whole.restore(&mut &image[..]).expect("a valid image");
    let mut inner = ledger();
    let bytes = image_bytes(whole.inner().snapshot());
    inner.restore(&mut &bytes[..]).expect("a valid image");
    image_bytes(in_sessions(inner).snapshot())
}
