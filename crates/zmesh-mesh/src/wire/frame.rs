//! Frames: one ZeroMQ message each, containing one envelope or a batch of small ones.
//!
//! Sending one libzmq message costs more than all of zmesh's work on a small envelope, so small
//! envelopes that are queued for the same peer share a frame. No envelope is delayed to form a
//! batch. Envelopes contain their length, so a shared frame is simply their concatenation.
//!
//! Pure.
//! Invariant: the envelopes of a frame are read in the order in which they were written.

use bytes::Bytes;

use super::envelope::{Envelope, SHARED_BYTES_MAX};

/// Whether an envelope of size `bytes` may be appended to a frame that already holds `present`
/// bytes.
pub const fn may_share(present: usize, bytes: usize) -> bool {
    present + bytes <= SHARED_BYTES_MAX
}

/// Splits a received frame into envelopes, reading only their lengths.
#[derive(Debug)]
pub struct Envelopes {
    rest: Option<Bytes>,
    shared: bool,
}

impl Envelopes {
    /// Iterates over the envelopes of `frame`. A frame that is empty, or too large to be shared, is
    /// treated as one envelope.
    pub fn new(frame: Bytes) -> Self {
        Self { shared: frame.len() <= SHARED_BYTES_MAX, rest: Some(frame) }
    }

    /// Discards the rest of the frame. After an invalid envelope, no length can be trusted.
    pub fn stop(&mut self) {
        self.rest = None;
    }
}

impl Iterator for Envelopes {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let mut rest = self.rest.take()?;
        match Envelope::length(&rest) {
            Some(bytes) if self.shared && bytes < rest.len() => {
                let envelope = rest.split_to(bytes);
                self.rest = Some(rest);
                Some(envelope)
            }
            // The last envelope, or an invalid one, which decoding will reject.
            Some(_) | None => Some(rest),
        }
    }
}

#[cfg(test)]
mod tests {
    use zmesh_base::{Incarnation, RequestId};
    use zmesh_protocol::payload::Format;

    use super::*;
    use crate::wire::envelope::{HEADER_BYTES, Kind, Outgoing};

    fn envelope(payload_bytes: usize) -> Bytes {
        let outgoing = Outgoing {
            kind: Kind::Tick,
            format: Format::Raw,
            code: 0,
            sequence: 1,
            request: RequestId::NONE,
            from: Incarnation(1),
            to: Incarnation(2),
            time_left: None,
            sent_ms: 0,
            subject: "a.b",
            payload: &vec![7; payload_bytes],
        };
        outgoing.encode()
    }

    fn joined(envelopes: &[Bytes]) -> Bytes {
        envelopes.concat().into()
    }

    /// A concatenation splits into the same envelopes, in order.
    #[test]
    fn shared_frame_splits_into_its_envelopes() {
        let envelopes = [envelope(0), envelope(100), envelope(1)];
        let out: Vec<Bytes> = Envelopes::new(joined(&envelopes)).collect();
        assert_eq!(out, envelopes);
        assert_eq!(Envelopes::new(envelope(9)).collect::<Vec<_>>(), [envelope(9)]);
    }

    /// Trailing garbage is passed to the decoder, not silently dropped.
    #[test]
    fn trailing_garbage_is_returned_unchanged() {
        let frame = joined(&[envelope(3), Bytes::from_static(b"garbage")]);
        let out: Vec<Bytes> = Envelopes::new(frame).collect();
        assert_eq!(out, [envelope(3), Bytes::from_static(b"garbage")]);
        let cut = envelope(3).slice(..HEADER_BYTES - 1);
        assert_eq!(Envelopes::new(cut.clone()).collect::<Vec<_>>(), [cut]);
        assert_eq!(Envelopes::new(Bytes::new()).collect::<Vec<_>>(), [Bytes::new()]);
    }

    /// An unauthenticated peer must not be able to force a hundred thousand envelopes into one
    /// step.
    #[test]
    fn frame_that_is_too_large_to_be_shared_is_one_envelope() {
        let count = SHARED_BYTES_MAX / envelope(0).len() + 1;
        let frame = joined(&vec![envelope(0); count]);
        assert_eq!(Envelopes::new(frame.clone()).collect::<Vec<_>>(), [frame]);
    }

    /// After an envelope with a wrong length, the next one cannot be located.
    #[test]
    fn nothing_comes_after_a_stop() {
        let mut envelopes = Envelopes::new(joined(&[envelope(1), envelope(2)]));
        envelopes.next();
        envelopes.stop();
        assert_eq!(envelopes.next(), None);
    }
}
