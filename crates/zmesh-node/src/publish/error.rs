//! Errors of publishing and subscribing.
//!
//! Pure.

use std::time::Duration;

use zmesh_base::error::ErrorCode;
use zmesh_base::{Effect, NodeId};
use zmesh_client::log;
use zmesh_mesh::{InvalidMessage, RequestError, TickError};
use zmesh_protocol::access::Denied;
use zmesh_protocol::pattern::InvalidPattern;

use super::publisher::SUBSCRIPTIONS_MAX;

/// Why a message was not published. [`effect`](Self::effect) reports whether a subscriber may have
/// received it.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The payload cannot be encoded, is larger than the limit, or the subject is not allowed.
    #[error("{prefix}{0}", prefix = if matches!(.0, InvalidMessage::Denied(_)) { "" } else { "invalid message: " })]
    Invalid(#[from] InvalidMessage),
    /// Appending the message to its topic failed, or the outcome is unknown. The message was not
    /// sent to any subscriber.
    #[error(transparent)]
    Log(#[from] log::Error),
    /// The node is at its label limit, and needs one more label for pub/sub.
    #[error("the node has 64 labels, and needs one of them for pub/sub")]
    NoLabel,
    /// This node has stopped.
    #[error("this node has stopped")]
    Stopped,
    /// The relay peer named by [`Publish::via`](super::Publish::via) does not announce pub/sub.
    #[error("{peer} does not support publishing: name another node")]
    TakesNoPart {
        /// The peer.
        peer: String,
    },
    /// The relay peer named by [`Publish::via`](super::Publish::via) has not confirmed the message.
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

    /// Whether a subscriber may have received the message.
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
        if let TickError::Invalid(invalid) = error { Self::Invalid(invalid) } else { Self::Stopped }
    }
}

/// Why subscribing failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum SubscribeError {
    /// The name of a queue group is malformed.
    #[error("a queue group needs a name of 1 to 255 bytes, not {bytes}")]
    Group {
        /// The length of the name in bytes.
        bytes: usize,
    },
    /// The topic could not be read.
    #[error(transparent)]
    Log(#[from] log::Error),
    /// The node is at its label limit, and needs one more label for pub/sub.
    #[error("the node has 64 labels, and needs one of them for pub/sub")]
    NoLabel,
    /// Never returned: subscribing does not fail because of another node. See
    /// [`Subscription::unconfirmed`](super::Subscription::unconfirmed).
    #[error(
        "the subscription was not confirmed by {} within {after:?}{}",
        names(nodes),
        reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default()
    )]
    NotKnown {
        /// The nodes.
        nodes: Vec<NodeId>,
        /// The error from one of the nodes.
        reason: Option<String>,
        /// The timeout.
        after: Duration,
    },
    /// The pattern is malformed.
    #[error(transparent)]
    Pattern(#[from] InvalidPattern),
    /// This node has stopped, or is draining and joins no queue group.
    #[error("this node has stopped")]
    Stopped,
    /// Subjects that start with `_` are reserved for the system.
    #[error("pattern {pattern:?} is reserved for the system")]
    System {
        /// The pattern.
        pattern: String,
    },
    /// The node is at its subscription limit. Dropping a subscription frees a slot.
    #[error(
        "a node may have {SUBSCRIPTIONS_MAX} subscriptions, if their list fits into one message; a pattern with '*' or '>' covers many subjects"
    )]
    TooMany,
    /// The latest messages of all subjects do not fit into the subscription's queue.
    #[error(
        "the topic has {subjects} subjects or more, whose latest messages do not fit into the queue: make it larger, or name fewer subjects"
    )]
    TooManySubjects {
        /// The number of subjects found so far.
        subjects: usize,
    },
    /// A pattern cannot be added to a subscription that reads a topic.
    #[error("a subscription with a history has one pattern: use wildcards, or subscribe again")]
    HasHistory,
    /// This node's copy of the access policy has no rule that covers the whole pattern.
    #[error(transparent)]
    Denied(#[from] Denied),
}

impl SubscribeError {
    /// The stable code of this error.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Denied(denied) => denied.code(),
            Self::Group { .. } | Self::Pattern(_) | Self::System { .. } => {
                ErrorCode::InvalidSubject
            }
            Self::Log(error) => error.code(),
            Self::HasHistory | Self::NoLabel => ErrorCode::Refused,
            Self::NotKnown { .. } => ErrorCode::RequestTimeout,
            Self::Stopped => ErrorCode::ShuttingDown,
            Self::TooMany => ErrorCode::Busy,
            Self::TooManySubjects { .. } => ErrorCode::QuotaExceeded,
        }
    }
}

/// Formats the first few of many names.
pub(super) fn names(nodes: &[NodeId]) -> String {
    let first: Vec<&str> = nodes.iter().take(3).map(NodeId::as_str).collect();
    let first = first.join(", ");
    match nodes.len().saturating_sub(3) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}
