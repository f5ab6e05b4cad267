//! Mistakes that are made on the way: of messages, and of snapshots to the disk.

use bytes::Bytes;
use raft::eraftpb::{Message, MessageType};
use zmesh::consensus::wire::{self, Envelope};
use zmesh::replica::{Machine, image_bytes};

use zmesh::Time;

use crate::replicas::ledger::{Ledger, in_sessions};

/// The clock of one machine.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    /// What it shows, and what time it is.
    pub(super) now: Time,
    pub(super) seen: Time,
    /// The time that passes in a second of it.
    pub(super) slowness: u32,
}

impl Clock {
    pub(super) fn at(now: Time) -> Self {
        Self { now, seen: now, slowness: 1 }
    }

    /// What it shows at this time.
    pub(super) fn read(&self, now: Time) -> Time {
        self.now + now.saturating_since(self.seen) / self.slowness
    }

    /// Looks at it. From then on it goes slowly, or not.
    pub(super) fn look(&mut self, now: Time, is_slow: bool) {
        (self.now, self.seen) = (self.read(now), now);
        self.slowness = if is_slow { 8 } else { 1 };
    }
}

/// What a follower would say that had everything of `frame`, which is on its way to it.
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

/// The image of the same machine whose clients have no sessions.
pub(super) fn without_sessions(image: &[u8], ledger: impl Fn() -> Ledger) -> Vec<u8> {
    let mut whole = in_sessions(ledger());
    whole.restore(&mut &image[..]).expect("an image of its own");
    let mut inner = ledger();
    let bytes = image_bytes(whole.inner().snapshot());
    inner.restore(&mut &bytes[..]).expect("an image of its own");
    image_bytes(in_sessions(inner).snapshot())
}
