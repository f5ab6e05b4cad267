//! The messages and loss reports that a subscriber receives.
//!
//! Pure.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use zmesh_base::NodeId;
use zmesh_base::error::ErrorCode;
use zmesh_client::log;
use zmesh_mesh::rights::permissions::Principal;
use zmesh_protocol::access::Denied;
use zmesh_protocol::headers::Headers;
use zmesh_protocol::payload::{Format, PayloadError};
use zmesh_protocol::subject::Subject;
use zmesh_protocol::value;

/// A published message.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Message {
    /// The node that published the message.
    pub from: NodeId,
    /// How the payload is encoded.
    pub format: Format,
    /// The payload; cheap to clone.
    pub payload: Bytes,
    /// The headers set by the publisher: see [`Publish::header`](super::Publish::header).
    pub headers: Headers,
    /// The number of earlier messages of the same subject that this message replaced: see
    /// [`OnSlow::KeepLatest`](super::OnSlow).
    pub replaced: u64,
    /// The message's offset in its topic, for subscribers with a [`History`](super::History).
    pub offset: Option<u64>,
    /// Which pattern of the subscription matched, if it has [several](super::Subscription::add).
    pub pattern: PatternId,
    pub(super) subject: Subject,
    pub(super) sender: Principal,
}

/// Identifies one pattern of a [`Subscription`](super::Subscription), which never reuses an id.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
// Six bytes fit in the padding of a `Message`.
pub struct PatternId([u8; 6]);

impl PatternId {
    /// The pattern with which the subscription was created.
    pub const FIRST: Self = Self([0; 6]);

    pub(super) const fn new(number: u64) -> Self {
        let [_, _, low @ ..] = number.to_be_bytes();
        Self(low)
    }

    pub(super) fn number(self) -> u64 {
        self.0.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
    }
}

impl Message {
    /// The JSON form used by the command line and HTTP. If JSON cannot express the value, `error`
    /// says why, and `value` is the MessagePack in base64.
    pub fn to_json(&self) -> serde_json::Value {
        use zmesh_protocol::json::{encoded, to_base64, try_to_json};
        let (value, encoding, error) = match self.format {
            Format::MessagePack => match try_to_json(self.format, &self.payload) {
                Ok(value) => (value, "message-pack", None),
                Err(error) => (to_base64(&self.payload).into(), "base64", Some(error)),
            },
            Format::Raw => {
                let (text, encoding) = encoded(&self.payload);
                (text.into(), encoding, None)
            }
        };
        let mut json = serde_json::json!({
            "subject": self.subject(), "from": self.from, "value": value, "encoding": encoding,
        });
        if let Some(error) = error {
            json["error"] = error.to_string().into();
        }
        if let Some(offset) = self.offset {
            json["offset"] = offset.into();
        }
        if !self.headers.is_empty() {
            json["headers"] = serde_json::json!(self.headers);
        }
        json
    }

    /// The actual subject of the message, not the pattern that matched it.
    pub fn subject(&self) -> &str {
        self.subject.as_str()
    }

    /// The value that was published. Raw bytes are read as JSON.
    ///
    /// # Errors
    ///
    /// [`PayloadError`]: the payload has a different type, or is raw bytes that are not JSON.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, PayloadError> {
        value::decode(self.format, &self.payload)
    }

    /// Copies the payload, which may keep a much larger buffer allocated.
    #[cold]
    pub(super) fn release_buffer(&mut self) {
        self.payload = Bytes::copy_from_slice(&self.payload);
    }
}

/// Messages that a subscriber did not receive.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Loss {
    /// The topic could not be read. The subscription continues if the error is
    /// [retryable](log::Error::is_retryable); otherwise it has ended.
    #[error(transparent)]
    Log(#[from] log::Error),
    /// Messages of one publisher are missing at this position; later messages follow.
    #[error("{}", missed(from, *count))]
    Missed {
        /// The publisher.
        from: NodeId,
        /// The number of missing messages; 0 for a [possible gap](Loss::is_possible_gap), whose
        /// size is unknown.
        count: u64,
    },
    /// The topic no longer retains these messages; the oldest retained message follows.
    #[error("{count} messages are no longer retained")]
    Removed {
        /// The number of removed messages, including those of other subjects.
        count: u64,
    },
    /// The queue overflowed, and [`OnSlow::Fail`](super::OnSlow) ends the subscription.
    #[error("the subscriber is too slow: {waiting} messages were queued")]
    TooSlow {
        /// The number of queued messages, which are dropped.
        waiting: usize,
    },
    /// The access policy no longer allows a pattern of the subscription, which has ended.
    #[error(transparent)]
    Denied(Denied),
}

fn missed(from: &NodeId, count: u64) -> String {
    match count {
        0 => format!("an unknown number of messages from {from} may be missing"),
        count => format!("{count} messages from {from} are missing"),
    }
}

impl Loss {
    /// Whether messages may be missing, but nobody has counted them: their publisher vanished
    /// without a goodbye or learned of the subscription late, or a peer had given this node up. If
    /// the publisher returns, its messages or an exact [`Missed`](Self::Missed) follow.
    pub fn is_possible_gap(&self) -> bool {
        matches!(self, Self::Missed { count: 0, .. })
    }

    /// The stable code of this error.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Denied(denied) => denied.code(),
            Self::Log(error) => error.code(),
            Self::Missed { .. } | Self::Removed { .. } | Self::TooSlow { .. } => ErrorCode::TooSlow,
        }
    }
}
