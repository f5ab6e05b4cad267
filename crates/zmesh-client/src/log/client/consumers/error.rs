//! Errors of operations on a consumer group.

use zmesh_base::Effect;
use zmesh_base::error::ErrorCode;
use zmesh_commands::log::consumers::Refusal;

use crate::log::Error;
use crate::replica::ClientError;

/// Why a consumer group operation failed. [`Self::effect`] reports whether it may have taken
/// effect.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// The consumer has left. The operation had no effect.
    #[error("the consumer has left its consumer group")]
    Left,
    /// The log was unreachable or rejected the request, or the response was lost.
    #[error(transparent)]
    Log(#[from] Error),
    /// The consumer group rejected the request. Nothing was changed.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// Another consumer joined under the same name and replaced this one.
    #[error("another consumer has joined as {name}")]
    Replaced {
        /// The consumer name.
        name: String,
    },
    /// The record was reassigned, is already settled, or is no longer retained. The verdict was
    /// ignored.
    #[error("the delivery of record {offset} is no longer valid")]
    Stale {
        /// The offset of the record.
        offset: u64,
    },
    /// The topic was deleted, together with its consumer groups, and recreated. The consumer can
    /// join a consumer group of the new topic.
    #[error("topic {topic} was deleted and recreated without its consumer groups: join again")]
    TopicRemade {
        /// The name of the topic.
        topic: String,
    },
    /// Retention or a trim has removed the record, and with it any dead letter.
    #[error("retention has removed record {offset}: the oldest retained offset is {first}")]
    Removed {
        /// The offset of the record.
        offset: u64,
        /// The oldest retained offset.
        first: u64,
    },
}

impl GroupError {
    /// The stable code of this error.
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::Left | Self::Replaced { .. } => ErrorCode::NotInGroup,
            Self::Log(error) => error.code(),
            Self::Refused(refusal) => refusal.code(),
            Self::Removed { .. } => ErrorCode::OffsetTooOld,
            Self::Stale { .. } => ErrorCode::StaleDelivery,
            Self::TopicRemade { .. } => ErrorCode::TopicRemade,
        }
    }

    /// Whether the operation may have taken effect, or still may.
    pub const fn effect(&self) -> Effect {
        match self {
            Self::Log(error) => error.effect(),
            Self::Left
            | Self::Refused(_)
            | Self::Removed { .. }
            | Self::Replaced { .. }
            | Self::Stale { .. }
            | Self::TopicRemade { .. } => Effect::None,
        }
    }

    /// Whether a retry may succeed. Check [`effect`](Self::effect) first.
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::Log(error) => error.is_retryable(),
            Self::Left
            | Self::Refused(_)
            | Self::Removed { .. }
            | Self::Replaced { .. }
            | Self::Stale { .. }
            | Self::TopicRemade { .. } => self.code().is_retryable(),
        }
    }
}

/// The error of a consumer whose node is shutting down.
pub(super) const fn node_stopped(effect: Effect) -> GroupError {
    GroupError::Log(Error::Client(ClientError::Stopped { effect }))
}
