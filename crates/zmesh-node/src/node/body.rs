//! The body of a message: its payload and its headers.

use bytes::Bytes;

use super::core::Message;
use super::error::InvalidMessage;
use crate::protocol::envelope::Format;
use crate::protocol::headers::Headers;
use crate::protocol::payload;

/// The encoded payload and the headers of an outgoing message.
#[derive(Clone, Debug)]
pub(crate) struct Body {
    pub(crate) format: Format,
    pub(crate) payload: Bytes,
    pub(crate) headers: Headers,
    /// Whether the message may only be sent to a node that supports headers.
    pub(crate) needs_headers: bool,
}

/// A body that can be sent, or the reason why it is invalid.
pub(crate) type Encoded = Result<Body, InvalidMessage>;

impl Body {
    pub(crate) fn message_pack<P>(value: &P, headers: Headers) -> Encoded
    where
        P: serde::Serialize + ?Sized,
    {
        let payload = payload::encode(value)?.into();
        Ok(Self { format: Format::MessagePack, payload, headers, needs_headers: false })
    }

    pub(crate) fn raw(payload: Bytes, headers: Headers) -> Self {
        Self { format: Format::Raw, payload, headers, needs_headers: false }
    }

    /// Sets a header.
    pub(crate) fn with_header(mut self, name: &str, value: &str) -> Encoded {
        self.headers.insert(name, value)?;
        Ok(self)
    }

    pub(crate) fn needing_headers(mut self) -> Self {
        self.needs_headers = true;
        self
    }

    pub(crate) fn message<'a>(&'a self, subject: &'a str, system: bool) -> Message<'a> {
        let Self { format, payload, headers, needs_headers } = self;
        let (format, needs_headers) = (*format, *needs_headers);
        Message { subject, format, payload, headers, needs_headers, system }
    }
}
