//! The body of a message: its payload and its headers.

use bytes::Bytes;
use zmesh_protocol::headers::Headers;
use zmesh_protocol::payload::{self, Format};

use super::Message;
use crate::error::InvalidMessage;
use crate::rights::permissions::Behalf;

/// The encoded payload and the headers of an outgoing message.
#[derive(Clone, Debug)]
pub struct MessageBody {
    /// How the payload is encoded.
    pub format: Format,
    /// The encoded payload.
    pub payload: Bytes,
    /// The headers of the message.
    pub headers: Headers,
    pub(crate) behalf: Option<Behalf>,
}

/// A body that can be sent, or the reason why it is invalid.
pub type Encoded = Result<MessageBody, InvalidMessage>;

impl MessageBody {
    #[inline]
    pub(crate) fn message_pack<P>(value: &P, headers: Headers, behalf: Option<Behalf>) -> Encoded
    where
        P: serde::Serialize + ?Sized,
    {
        let payload = payload::encode_message(value)?;
        Ok(Self { format: Format::MessagePack, payload, headers, behalf })
    }

    pub(crate) fn raw(payload: Bytes, headers: Headers, behalf: Option<Behalf>) -> Self {
        Self { format: Format::Raw, payload, headers, behalf }
    }

    /// Sets a header.
    ///
    /// # Errors
    ///
    /// The header is invalid, or the headers become too large.
    pub fn with_header(mut self, name: &str, value: &str) -> Encoded {
        self.headers.insert(name, value)?;
        Ok(self)
    }

    #[inline]
    pub(crate) fn message<'a>(&'a self, subject: &'a str, system: bool) -> Message<'a> {
        let Self { format, payload, headers, behalf } = self;
        let format = *format;
        let behalf = behalf.as_ref();
        Message { subject, format, head: &[], tail: payload, headers, system, wraps: None, behalf }
    }
}

/// Sets a header, or makes the body invalid.
#[inline]
pub(crate) fn set_header(body: &mut Encoded, name: &str, value: &str) {
    if let Ok(valid) = body
        && let Err(invalid) = valid.headers.insert(name, value)
    {
        *body = Err(invalid.into());
    }
}

/// Defines the header methods of a builder that has the field `body: Encoded`.
macro_rules! header_methods {
    () => {
        /// Adds a header, which the handler reads from
        /// [`Peer::headers`](crate::handler::Peer::headers).
        ///
        /// The call fails with `Invalid`, and nothing is sent, if the name is malformed, the value
        /// has control characters, or the message would have more than 64 headers or 8 KiB of
        /// headers.
        ///
        /// ```
        /// # async fn example(node: zmesh::Node) -> Result<(), zmesh::RequestError> {
        /// let total: u64 = node.request("adder", "math.sum", &[1, 2]).header("tenant", "a").await?;
        /// # Ok(()) }
        /// ```
        pub fn header(mut self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
            $crate::message::body::set_header(&mut self.body, name.as_ref(), value.as_ref());
            self
        }
    };
}

pub(crate) use header_methods;
