//! Why something was not published, or nothing subscribed.
//!
//! Pure.

use std::time::Duration;

use super::publisher::SUBSCRIPTIONS_MAX;
use crate::error::{Effect, ErrorCode};
use crate::id::NodeId;
use crate::log;
use crate::node::{InvalidMessage, RequestError, TickError};
use crate::protocol::handlers::InvalidPattern;

/// Why a message was not published. [`effect`](Self::effect) tells whether somebody may have got it.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The payload cannot be encoded, is larger than the limit, or the subject is not allowed.
    #[error("invalid message: {0}")]
    Invalid(#[from] InvalidMessage),
    /// The message was not appended to its topic, or that is not known. It was sent to nobody.
    #[error(transparent)]
    Log(#[from] log::Error),
    /// The node has as many labels as it may have, and needs one to be told of subscribers.
    #[error("the node has 64 labels, and needs one of them to take part in publishing")]
    NoLabel,
    /// This node has stopped.
    #[error("this node has stopped")]
    Stopped,
    /// The peer that should publish the message runs an earlier build.
    #[error("{peer} runs a build that cannot publish: name another node")]
    TakesNoPart {
        /// The peer.
        peer: String,
    },
    /// The peer that should publish the message has not confirmed it.
    #[error(transparent)]
    Via(RequestError),
}

impl PublishError {
    /// The stable code of this error.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Invalid(invalid) => invalid.code(),
            Self::Log(error) => error.code(),
            Self::NoLabel | Self::TakesNoPart { .. } => ErrorCode::Refused,
            Self::Stopped => ErrorCode::ShuttingDown,
            Self::Via(error) => error.code(),
        }
    }

    /// Whether somebody may have got the message.
    pub fn effect(&self) -> Effect {
        match self {
            Self::Invalid(_) | Self::NoLabel | Self::TakesNoPart { .. } => Effect::None,
            Self::Log(error) => error.effect(),
            Self::Stopped => Effect::Unknown,
            Self::Via(error) => error.effect(),
        }
    }
}

impl From<TickError> for PublishError {
    fn from(error: TickError) -> Self {
        match error {
            TickError::Invalid(invalid) => Self::Invalid(invalid),
            TickError::Full { .. }
            | TickError::NoHeaders { .. }
            | TickError::NoNodesMatchFilter
            | TickError::NoPeer { .. }
            | TickError::Stopped => Self::Stopped,
        }
    }
}

/// Why there is no subscription.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum SubscribeError {
    /// The name of a queue group is malformed.
    #[error("a queue group needs a name of 1 to 255 bytes, not {bytes}")]
    Group {
        /// Bytes of the name.
        bytes: usize,
    },
    /// The topic could not be read.
    #[error(transparent)]
    Log(#[from] log::Error),
    /// The node has as many labels as it may have, and needs one to take part.
    #[error("the node has 64 labels, and needs one of them to take part in publishing")]
    NoLabel,
    /// Some nodes have not confirmed that they know of the subscription. To go on without them, ask again
    /// when they have left.
    #[error(
        "not known to {} within {after:?}{}",
        names(nodes),
        reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default()
    )]
    NotKnown {
        /// The nodes.
        nodes: Vec<NodeId>,
        /// What one of them said.
        reason: Option<String>,
        /// The time that they had.
        after: Duration,
    },
    /// The pattern is malformed.
    #[error(transparent)]
    Pattern(#[from] InvalidPattern),
    /// This node has stopped.
    #[error("this node has stopped")]
    Stopped,
    /// Subjects that begin with `_` belong to the system.
    #[error("pattern {pattern:?} belongs to the system")]
    System {
        /// The pattern.
        pattern: String,
    },
    /// The node has as many subscriptions as it may have. One that is dropped makes room.
    #[error(
        "a node may have {SUBSCRIPTIONS_MAX} subscriptions; a pattern with '*' or '>' takes in many subjects"
    )]
    TooMany,
    /// The latest messages of all subjects are more than the queue of the subscription may hold.
    #[error(
        "the topic has {subjects} subjects or more, whose latest messages do not fit into the queue: make it larger, or name fewer subjects"
    )]
    TooManySubjects {
        /// Subjects that were found.
        subjects: usize,
    },
}

impl SubscribeError {
    /// The stable code of this error.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Group { .. } | Self::Pattern(_) | Self::System { .. } => {
                ErrorCode::InvalidSubject
            }
            Self::Log(error) => error.code(),
            Self::NoLabel => ErrorCode::Refused,
            Self::NotKnown { .. } => ErrorCode::RequestTimeout,
            Self::Stopped => ErrorCode::ShuttingDown,
            Self::TooMany => ErrorCode::Busy,
            Self::TooManySubjects { .. } => ErrorCode::QuotaExceeded,
        }
    }
}

/// The first of many names.
fn names(nodes: &[NodeId]) -> String {
    let first: Vec<&str> = nodes.iter().take(3).map(NodeId::as_str).collect();
    let first = first.join(", ");
    match nodes.len().saturating_sub(3) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}
