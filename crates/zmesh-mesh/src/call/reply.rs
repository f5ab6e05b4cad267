//! An undecoded reply, as a server sends it and as a caller receives it.
//!
//! Pure.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use zmesh_base::NodeId;
use zmesh_protocol::headers::Headers;
use zmesh_protocol::payload::Format;
use zmesh_protocol::value;

use crate::error::RequestError;

/// The reply that the handler of an [offer](crate::mesh::Mesh::offer) sends.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Answer {
    /// How the payload is encoded.
    pub format: Format,
    /// The payload.
    pub payload: Bytes,
    /// The headers, which the caller finds in [`Reply::headers`].
    pub headers: Headers,
}

impl Answer {
    /// An answer without headers.
    pub fn new(format: Format, payload: impl Into<Bytes>) -> Self {
        Self { format, payload: payload.into(), headers: Headers::new() }
    }

    /// Replaces the headers.
    #[must_use]
    pub fn with_headers(self, headers: Headers) -> Self {
        Self { headers, ..self }
    }
}

/// The undecoded reply to a call.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Reply {
    /// The node that replied.
    pub peer: NodeId,
    /// How the payload is encoded.
    pub format: Format,
    /// The payload.
    pub payload: Bytes,
    /// The headers. Only [offers](crate::mesh::Mesh::offer) can send any.
    pub headers: Headers,
}

impl Reply {
    pub(super) fn new(peer: NodeId, Answer { format, payload, headers }: Answer) -> Self {
        Self { peer, format, payload, headers }
    }
}

/// Converts a reply to the type that its caller expects.
pub(super) type DecodeReply<R> = fn(Reply) -> Result<R, RequestError>;

/// Decodes a reply as a value.
pub(super) fn typed<R: DeserializeOwned>(reply: Reply) -> Result<R, RequestError> {
    let decoded = value::decode(reply.format, &reply.payload);
    decoded.map_err(|error| RequestError::InvalidReply { peer: reply.peer, error })
}
