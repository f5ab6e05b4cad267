//! Errors of operations on the key-value store.

use bytes::Bytes;
use zmesh_base::Effect;
use zmesh_base::error::ErrorCode;
use zmesh_protocol::payload::PayloadError;

use super::command::{Failure, InvalidCommand, Kind, Response};
use crate::log;
use crate::log::groups::GroupError;
use crate::replica::ClientError;

/// Why a store operation failed. [`effect`](Self::effect) reports whether it may have taken effect.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The store was unreachable, rejected the request, or did not respond in time.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A condition of the write did not hold. Nothing was changed.
    #[error("a condition did not hold: the key {}", match current {
        0 => "does not exist".to_owned(),
        revision => format!("is at revision {revision}"),
    })]
    Conflict {
        /// The key's revision when the condition was checked, or 0 if the key did not exist.
        current: u64,
    },
    /// The store could not perform the operation in its current state. Nothing was changed.
    #[error(transparent)]
    Failed(#[from] Failure),
    /// A key, a value or the number of operations exceeds its limits. Nothing was changed.
    #[error(transparent)]
    Invalid(#[from] InvalidCommand),
    /// The lock was lost before it was acquired or released: its lease expired or its key was
    /// deleted. Writes with its fencing token are rejected.
    #[error("the lock {name} was lost")]
    LockLost {
        /// The name of the lock.
        name: String,
    },
    /// A topic would refuse the records, or the log is unavailable. No key was changed.
    #[error(transparent)]
    Log(#[from] log::Error),
    /// The consumer group of a delivery was deleted, or could not be identified. Nothing was
    /// changed.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The transaction is committed, but its records have not reached a topic in time. They are
    /// appended as soon as the topic accepts them.
    #[error(
        "the transaction is committed, but its records have not reached topic {topic} yet: see \
         `zmesh kv outbox`"
    )]
    NotRelayed {
        /// The topic.
        topic: String,
    },
    /// The transaction is committed, and its records have left the outbox, but the log does not
    /// know their offsets.
    #[error(
        "the transaction is committed, but the offsets of its records in topic {topic} are \
         unknown: they were appended long ago, or discarded"
    )]
    OffsetsUnknown {
        /// The topic.
        topic: String,
    },
    /// A value cannot be encoded, or is not of the expected type. Nothing was changed.
    #[error(transparent)]
    Payload(#[from] PayloadError),
    /// A batch has too many keys. Nothing was sent.
    #[error("this batch is limited to {keys_max} keys, but has {keys}: split it")]
    BatchTooLarge {
        /// The number of keys, including repeated ones.
        keys: usize,
        /// The limit for this operation with its options.
        keys_max: usize,
    },
    /// One of the keys of `Kv::get_many` holds a collection, which has no
    /// single value. The code is that of [`Failure::WrongType`].
    #[error("the key {} holds a {kind}: read it through the Redis port", key.escape_ascii())]
    Collection {
        /// The first such key.
        key: Bytes,
        /// Its type.
        kind: Kind,
    },
}

impl Error {
    /// The stable code of this error.
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::Client(error) => error.code(),
            Self::Collection { .. } => ErrorCode::WrongType,
            Self::Conflict { .. } => ErrorCode::CasFailed,
            Self::Failed(failure) => failure.code(),
            Self::BatchTooLarge { .. } | Self::Invalid(_) | Self::Payload(_) => {
                ErrorCode::InvalidPayload
            }
            Self::LockLost { .. } => ErrorCode::LockLost,
            Self::Log(error) => error.code(),
            Self::Group(error) => error.code(),
            Self::NotRelayed { .. } | Self::OffsetsUnknown { .. } => ErrorCode::NotRelayed,
        }
    }

    /// Whether a write may have taken effect, or still may. A read never has an effect.
    pub const fn effect(&self) -> Effect {
        match self {
            Self::Client(error) => error.effect(),
            Self::BatchTooLarge { .. }
            | Self::Collection { .. }
            | Self::Conflict { .. }
            | Self::Failed(_)
            | Self::Invalid(_)
            | Self::LockLost { .. }
            | Self::Payload(_) => Effect::None,
            Self::Group(_) | Self::Log(_) => Effect::None,
            Self::NotRelayed { .. } | Self::OffsetsUnknown { .. } => Effect::Unknown,
        }
    }

    /// Whether a retry may succeed. Check [`effect`](Self::effect) first.
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::Client(error) => error.is_retryable(),
            Self::BatchTooLarge { .. }
            | Self::Collection { .. }
            | Self::Conflict { .. }
            | Self::Failed(_)
            | Self::Invalid(_)
            | Self::LockLost { .. }
            | Self::Payload(_) => self.code().is_retryable(),
            Self::Group(error) => error.is_retryable(),
            Self::Log(error) => error.is_retryable(),
            Self::NotRelayed { .. } | Self::OffsetsUnknown { .. } => false,
        }
    }
}

/// The error that a response of the store reports, if it is a failure or a refusal.
pub fn error_in(response: &Bytes) -> Option<Error> {
    match Response::decode(response) {
        Ok(Response::Failed { failure, .. }) => Some(Error::Failed(failure)),
        Ok(Response::Refused(invalid)) => Some(Error::Invalid(invalid)),
        Ok(_) | Err(_) => None,
    }
}
