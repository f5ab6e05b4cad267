//! How requests are taken out of a stream of bytes, whatever the protocol.
//!
//! Pure. TCP has no messages: one read may end in the middle of a request, or have several.

use bytes::BytesMut;

/// Takes the requests of one connection out of its bytes.
pub trait Decode: Default {
    /// What a client asks for.
    type Request;

    /// Takes the next request from the front of `input`, if all of it is there; else `input` stays as it is.
    ///
    /// # Errors
    ///
    /// [`Malformed`]: it cannot be known where the next request begins, so the connection has to end.
    fn decode(&mut self, input: &mut BytesMut) -> Result<Decoded<Self::Request>, Malformed>;
}

/// What the bytes so far are.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Decoded<R> {
    /// A request, which was taken.
    Request(R),
    /// A part of a request that has at least so many bytes.
    Wants(usize),
}

/// The bytes are no request.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(pub(super) String);

/// The number in four bytes at a place, if they are there.
pub(super) fn four(input: &[u8], at: usize) -> Option<[u8; 4]> {
    input.get(at..at + 4)?.try_into().ok()
}
