//! Protocol-independent framing of requests in a byte stream.
//!
//! Pure. TCP has no message boundaries: one read may end in the middle of a request, or contain
//! several.

use bytes::BytesMut;

/// Decodes the requests of one connection.
pub trait Decode: Default {
    /// The protocol's request type.
    type Request;

    /// Removes the next request from the front of `input` if it is complete. Otherwise leaves
    /// `input` unchanged.
    ///
    /// # Errors
    ///
    /// Returns [`Malformed`] if the framing is lost. The connection must then be closed.
    fn decode(&mut self, input: &mut BytesMut) -> Result<Decoded<Self::Request>, Malformed>;
}

/// The result of decoding the input so far.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Decoded<R> {
    /// A complete request, which was removed from the input.
    Request(R),
    /// An incomplete request that needs at least this many bytes in total.
    Wants(usize),
}

/// The input is not a valid request.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(pub(crate) String);

/// Returns the four bytes at `at`, if they have arrived.
pub(crate) fn four_bytes(input: &[u8], at: usize) -> Option<[u8; 4]> {
    input.get(at..at + 4)?.try_into().ok()
}
