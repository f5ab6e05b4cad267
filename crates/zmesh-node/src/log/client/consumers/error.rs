//! Errors of operations on a consumer group.

use crate::error::{Effect, ErrorCode};
use crate::log::Error;
use crate::log::consumers::Refusal;
use crate::node::HandlerError;

/// Why an operation on a group failed. [`Self::effect`] says whether it may have taken effect.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// The member has left. Nothing was done.
    #[error("the member has left its group")]
    Left,
    /// The log was not reached, refused, or its answer was lost.
    #[error(transparent)]
    Log(#[from] Error),
    /// The group refused. Nothing was changed.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// Another member has joined under the same name, and replaced this one.
    #[error("another member has joined as {name}")]
    Replaced {
        /// The name.
        name: String,
    },
    /// The record was given to another member, is done, or is not kept any more: the verdict does not count.
    #[error("the delivery of record {offset} does not count any more")]
    Stale {
        /// Its offset.
        offset: u64,
    },
    /// The topic was deleted, and the group with it. There is a new topic of this name, whose groups the member
    /// can join.
    #[error("the topic {topic} was deleted and made again, and its groups are gone: join again")]
    TopicRemade {
        /// The name of the topic.
        topic: String,
    },
}

impl GroupError {
    /// The stable code of this error.
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::Left | Self::Replaced { .. } => ErrorCode::NotInGroup,
            Self::Log(error) => error.code(),
            Self::Refused(refusal) => refusal.code(),
            Self::Stale { .. } => ErrorCode::StaleDelivery,
            Self::TopicRemade { .. } => ErrorCode::TopicRemade,
        }
    }

    /// Whether the operation may have taken effect, or may yet.
    pub const fn effect(&self) -> Effect {
        match self {
            Self::Log(error) => error.effect(),
            Self::Left
            | Self::Refused(_)
            | Self::Replaced { .. }
            | Self::Stale { .. }
            | Self::TopicRemade { .. } => Effect::None,
        }
    }

    /// Whether the same operation may succeed later. Look at [`effect`](Self::effect) first.
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::Log(error) => error.is_retryable(),
            Self::Left
            | Self::Refused(_)
            | Self::Replaced { .. }
            | Self::Stale { .. }
            | Self::TopicRemade { .. } => self.code().is_retryable(),
        }
    }
}

/// Handlers may use `?` on it.
impl From<GroupError> for HandlerError {
    fn from(error: GroupError) -> Self {
        Self::caused(&error)
    }
}
