//! Errors of starting and of using a node.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use zmesh_base::error::ErrorCode;
use zmesh_base::{Effect, NodeId};
use zmesh_protocol::access::Denied;
use zmesh_protocol::headers::InvalidHeader;
use zmesh_protocol::labels::{LABEL_BYTES_MAX, LABELS_MAX};
use zmesh_protocol::payload::PayloadError;
use zmesh_transport::transport::{Address, BindError, InvalidAddress};

use crate::link::trust::NotDialed;

/// Any error, as tower passes it.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// Why a request failed.
///
/// [`effect`](Self::effect) reports whether the handler may have run.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// Our own queue to the peer, or the table of requests in flight, is full. Nothing was sent.
    #[error("too many messages are pending for {peer}")]
    Full {
        /// The peer.
        peer: NodeId,
    },
    /// The remote node refused the request, or its handler ran and returned an error; `code`
    /// indicates which, and whether the handler may have run.
    #[error("{peer} refused with {code}: {message}")]
    Handler {
        /// The peer.
        peer: NodeId,
        /// The error code.
        code: ErrorCode,
        /// The peer's message.
        message: String,
    },
    /// The payload cannot be encoded, is larger than the limit, or the subject is not allowed.
    /// Nothing was sent.
    #[error("invalid request: {0}")]
    Invalid(InvalidMessage),
    /// The reply cannot be decoded as the expected type. The handler has run.
    #[error("the reply from {peer} cannot be read: {error}")]
    InvalidReply {
        /// The peer.
        peer: NodeId,
        /// The decoding error.
        error: PayloadError,
    },
    /// No joined peer matches the filter. Nothing was sent.
    #[error("no joined peer matches the filter")]
    NoNodesMatchFilter,
    /// No joined peer has this id. Nothing was sent, so sending again is safe.
    #[error("{peer} has not joined")]
    NoPeer {
        /// The requested id.
        peer: String,
    },
    /// The connection was lost before the request could be sent. Nothing was sent.
    #[error("{peer} is not connected")]
    NotConnected {
        /// The peer.
        peer: NodeId,
    },
    /// The peer left after the request was sent. Whether the handler ran is unknown.
    #[error("{peer} left before it replied")]
    PeerLost {
        /// The peer.
        peer: NodeId,
    },
    /// This node has stopped. If the request had been sent, whether the handler ran is unknown.
    #[error("this node has stopped")]
    Stopped,
    /// The deadline passed after sending. Whether the handler ran is unknown.
    #[error("no reply from {peer} within {after:?}")]
    Timeout {
        /// The peer.
        peer: NodeId,
        /// The timeout of the call.
        after: Duration,
    },
    /// No reachable node serves the subject of a [call](crate::mesh::Mesh::call). No handler has run.
    #[error("no reachable node serves {subject}")]
    NotServed {
        /// The subject.
        subject: String,
    },
    /// The deadline that a [call](crate::mesh::Mesh::call) inherits has passed. Nothing was sent.
    #[error("the inherited deadline has passed, so the call was not sent")]
    Expired,
}

impl RequestError {
    /// The stable code of this error.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Expired => ErrorCode::Expired,
            Self::Full { .. } => ErrorCode::WouldBlock,
            Self::Handler { code, .. } => *code,
            Self::Invalid(invalid) => invalid.code(),
            Self::InvalidReply { .. } => ErrorCode::InvalidPayload,
            Self::NoNodesMatchFilter => ErrorCode::NoNodesMatchFilter,
            Self::NoPeer { .. } => ErrorCode::NodeNotFound,
            Self::NotConnected { .. } => ErrorCode::ProtocolNotReady,
            Self::NotServed { .. } => ErrorCode::NoHandler,
            Self::PeerLost { .. } => ErrorCode::PeerLost,
            Self::Stopped => ErrorCode::ShuttingDown,
            Self::Timeout { .. } => ErrorCode::RequestTimeout,
        }
    }

    /// Whether the handler may have run.
    pub fn effect(&self) -> Effect {
        if matches!(self, Self::InvalidReply { .. } | Self::Stopped) {
            return Effect::Unknown;
        }
        self.code().effect()
    }

    /// Whether the same request may succeed later. Check [`effect`](Self::effect) before retrying.
    pub fn is_retryable(&self) -> bool {
        let final_here = matches!(self, Self::InvalidReply { .. } | Self::Stopped);
        !final_here && self.code().is_retryable()
    }
}

/// Why a tick was not sent.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum TickError {
    /// Our own queue to the peer is full.
    Full {
        /// The peer.
        peer: NodeId,
    },
    /// The payload cannot be encoded, is larger than the limit, or the subject is not allowed.
    Invalid(InvalidMessage),
    /// No joined peer matches the filter.
    NoNodesMatchFilter,
    /// No joined peer has this id.
    NoPeer {
        /// The requested id.
        peer: String,
    },
    /// This node has stopped.
    Stopped,
}

impl TickError {
    /// The stable code of this error.
    pub fn code(&self) -> ErrorCode {
        self.as_request_error().code()
    }

    /// Whether the same tick may succeed later.
    pub fn is_retryable(&self) -> bool {
        self.code().is_retryable()
    }

    /// Converts to the equivalent request error, which defines the code and the message.
    fn as_request_error(&self) -> RequestError {
        match self.clone() {
            Self::Full { peer } => RequestError::Full { peer },
            Self::Invalid(invalid) => RequestError::Invalid(invalid),
            Self::NoNodesMatchFilter => RequestError::NoNodesMatchFilter,
            Self::NoPeer { peer } => RequestError::NoPeer { peer },
            Self::Stopped => RequestError::Stopped,
        }
    }
}

impl fmt::Display for TickError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Self::Invalid(invalid) = self {
            return write!(f, "invalid tick: {invalid}");
        }
        self.as_request_error().fmt(f)
    }
}

impl Error for TickError {}

/// Why a message cannot be sent.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidMessage {
    /// A header is malformed, or there are too many.
    #[error(transparent)]
    Header(#[from] InvalidHeader),
    /// The payload cannot be encoded.
    #[error(transparent)]
    Payload(#[from] PayloadError),
    /// Subjects that start with `_` are reserved for the system.
    #[error("subject {0:?} is reserved for the system")]
    SystemSubject(String),
    /// The subject is malformed.
    #[error("subject {0:?} is malformed: dotted words of printable ASCII, 1 to 255 bytes")]
    Subject(String),
    /// The payload is too large.
    #[error("payload of {bytes} bytes is over the limit of {max}")]
    TooLarge {
        /// The size of the payload in bytes.
        bytes: usize,
        /// The limit of this node.
        max: usize,
    },
    /// This node's copy of the access policy does not allow the message, or does not allow its
    /// recipient to serve the subject.
    #[error(transparent)]
    Denied(#[from] Denied),
}

impl InvalidMessage {
    /// The stable code of this error.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Denied(denied) => denied.code(),
            Self::Header(_) => ErrorCode::InvalidEnvelope,
            Self::Payload(_) => ErrorCode::InvalidPayload,
            Self::SystemSubject(_) | Self::Subject(_) => ErrorCode::InvalidSubject,
            Self::TooLarge { .. } => ErrorCode::PayloadTooLarge,
        }
    }
}

/// The error that a handler returns when it refuses or fails a request.
///
/// `code` and `message` are sent to the caller. Any other error becomes [`ErrorCode::HandlerError`]
/// with its text as the message. So that `?` can convert them all, this is no [`Error`] itself.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct HandlerError {
    /// The error code; application-defined codes are `0x8000` and above.
    pub code: ErrorCode,
    /// A human-readable message; truncated to 1,024 bytes on the wire.
    pub message: String,
}

impl HandlerError {
    /// An error with this code and message.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    /// A deliberate refusal: the handler changed nothing.
    pub fn refused(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Refused, message)
    }

    /// Leaves the request to another handler: this one changed nothing. A
    /// [call](crate::mesh::Mesh::call) or a request to any node then goes elsewhere.
    pub fn declined(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::NoHandler, message)
    }

    /// The refusal of a request that arrives during a drain.
    pub(crate) fn draining() -> Self {
        Self::new(ErrorCode::ShuttingDown, "the node is draining and accepts no new requests")
    }

    #[cold]
    fn of_boxed(error: BoxError) -> Self {
        if let Some(BoxedHandlerError(own)) = error.downcast_ref() {
            own.clone()
        } else if let Some(denied) = error.downcast_ref::<Denied>() {
            Self::new(denied.code(), denied.to_string())
        } else {
            Self::caused(&*error)
        }
    }

    /// Boxes the error so that converting it back restores its code.
    pub(crate) fn into_boxed(self) -> BoxError {
        Box::new(BoxedHandlerError(self))
    }

    /// A failure with the text of an error and of its causes.
    fn caused(error: &(dyn Error + 'static)) -> Self {
        let mut message = error.to_string();
        let mut next = error.source();
        while let Some(cause) = next {
            let text = cause.to_string();
            // Some errors already contain the text of their cause.
            if !message.contains(&text) {
                message = format!("{message}: {text}");
            }
            next = cause.source();
        }
        Self::failed(message)
    }

    /// Creates a failure. The caller must assume that the handler may have had an effect.
    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::HandlerError, message)
    }
}

impl fmt::Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.message)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct BoxedHandlerError(HandlerError);

/// Any error or string becomes a [failure](HandlerError::failed) whose message includes its causes.
impl<E: Into<BoxError>> From<E> for HandlerError {
    fn from(error: E) -> Self {
        Self::of_boxed(error.into())
    }
}

/// Lets `main` use `?`.
impl From<HandlerError> for Box<dyn Error> {
    fn from(error: HandlerError) -> Self {
        error.into_boxed()
    }
}

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The address to listen on is in use, not permitted or not available on this host.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// An address cannot be parsed.
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    /// The bound address means "every interface", which peers cannot dial.
    #[error("{bound} cannot be dialed by peers: set the address that they should use (advertise)")]
    Advertise {
        /// The bound address.
        bound: Address,
    },
    /// Other machines could reach the node, which has no keys.
    #[error(
        "other machines can reach {bind}, and a node without keys does not authenticate its \
         peers: give it keys, or allow it explicitly (insecure)"
    )]
    Insecure {
        /// The address to bind.
        bind: Address,
    },
    /// The trust policy forbids dialing a configured address.
    #[error(transparent)]
    NotDialed(#[from] NotDialed),
    /// An option is invalid, or two options conflict.
    #[error("{0}")]
    Options(String),
    /// There is no tokio runtime on this thread.
    #[error("a node must be started within a tokio runtime")]
    NoRuntime,
}

/// The labels exceed the limits: at most 64 labels, with names and values of at most 256 bytes.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("at most {LABELS_MAX} labels, with names and values of at most {LABEL_BYTES_MAX} bytes")]
pub struct InvalidLabels;

/// Why waiting for peers failed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum WaitError {
    /// The deadline passed.
    #[error("{joined} of {wanted} peers joined within {after:?}")]
    Timeout {
        /// Matching peers that have joined.
        joined: usize,
        /// How many were wanted.
        wanted: usize,
        /// How long the call waited.
        after: Duration,
    },
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
}
