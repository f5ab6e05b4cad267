//! Errors of operations on the log.

use std::time::Duration;

use zmesh_base::Effect;
use zmesh_base::error::ErrorCode;

use super::command::InvalidCommand;
use super::command::refusal::Refusal;
use super::record::InvalidRecord;
use crate::replica::ClientError;

/// Why a log operation failed. [`effect`](Self::effect) reports whether it may have taken effect.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The log was unreachable or did not respond in time.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// Peers announce different numbers of Raft groups, so topics cannot be located.
    #[error("peers disagree on the number of log Raft groups: {one} and {other}")]
    GroupsDiffer {
        /// One announced number.
        one: u16,
        /// A conflicting number.
        other: u16,
    },
    /// A name is invalid or an option is out of range. Nothing was sent.
    #[error(transparent)]
    InvalidCommand(#[from] InvalidCommand),
    /// A record or the whole batch exceeds its limits. Nothing was sent.
    #[error(transparent)]
    InvalidRecord(#[from] InvalidRecord),
    /// The log rejected the request. It had no effect.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The reader exceeded its lag limit.
    #[error("{records} records behind, and the oldest is {age:?} old")]
    TooSlow {
        /// The number of unread records.
        records: u64,
        /// The age of the oldest unread record: the reader's wall clock minus the producer's
        /// timestamp.
        age: Duration,
    },
}

impl Error {
    /// The stable code of this error.
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::Client(error) => error.code(),
            Self::GroupsDiffer { .. } => ErrorCode::Refused,
            Self::InvalidCommand(_) => ErrorCode::InvalidPayload,
            Self::InvalidRecord(InvalidRecord::TooLarge) => ErrorCode::PayloadTooLarge,
            Self::InvalidRecord(_) => ErrorCode::InvalidPayload,
            Self::Refused(refusal) => refusal.code(),
            Self::TooSlow { .. } => ErrorCode::TooSlow,
        }
    }

    /// Whether the operation may have taken effect, or still may. Queries never have an effect.
    pub const fn effect(&self) -> Effect {
        match self {
            Self::Client(error) => error.effect(),
            Self::GroupsDiffer { .. }
            | Self::InvalidCommand(_)
            | Self::InvalidRecord(_)
            | Self::Refused(_)
            | Self::TooSlow { .. } => Effect::None,
        }
    }

    /// Whether a retry may succeed. Check [`effect`](Self::effect) first.
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::Client(error) => error.is_retryable(),
            Self::Refused(refusal) => refusal.code().is_retryable(),
            Self::GroupsDiffer { .. }
            | Self::InvalidCommand(_)
            | Self::InvalidRecord(_)
            | Self::TooSlow { .. } => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use zmesh_protocol::codec::Wire;

    use super::*;

    /// Callers can retry safely only if a refusal has no effect.
    #[test]
    fn only_a_lost_answer_leaves_the_outcome_unknown() {
        for number in 1..=22 {
            // A refusal is its number, and the details that it has.
            let mut bytes = bytes::Bytes::from([&[number][..], &[0; 16]].concat());
            let refusal = Refusal::read(&mut bytes).unwrap();
            assert_eq!(refusal.code().effect(), Effect::None, "{refusal}");
            assert_eq!(Error::from(refusal).effect(), Effect::None);
        }
        let unknown = ClientError::Unknown {
            code: ErrorCode::QuorumFailed,
            message: String::new(),
            command: None,
        };
        assert_eq!(Error::from(unknown).effect(), Effect::Unknown);
    }
}
