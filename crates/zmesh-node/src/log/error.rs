//! Errors of operations on the log.

use std::time::Duration;

use super::command::InvalidCommand;
use super::command::refusal::Refusal;
use super::record::InvalidRecord;
use crate::error::{Effect, ErrorCode};
use crate::node::HandlerError;
use crate::replica::ClientError;

/// Why an operation failed. [`effect`](Self::effect) tells whether it may have been done.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The log could not be asked, or did not answer in time.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// Peers announce different numbers of groups, so topics cannot be found.
    #[error("some peers have a log of {one} groups, others of {other}")]
    GroupsDiffer {
        /// One number.
        one: u16,
        /// Another number.
        other: u16,
    },
    /// A name or an option is outside its limits. Nothing was sent.
    #[error(transparent)]
    InvalidCommand(#[from] InvalidCommand),
    /// A record, or all together, are outside the limits. Nothing was sent.
    #[error(transparent)]
    InvalidRecord(#[from] InvalidRecord),
    /// A record has headers, and some replica runs an earlier release, which does not understand them. Nothing was
    /// sent.
    #[error(
        "some member runs an earlier release, without headers of records: update it, or append without headers"
    )]
    NoHeaders,
    /// The log refused. Nothing was done.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The reader is further behind than it allows.
    #[error("{records} records behind, the oldest of them {age:?} old")]
    TooSlow {
        /// Records that it has not taken.
        records: u64,
        /// The age of the oldest of them, by the clocks of writer and reader.
        age: Duration,
    },
}

impl Error {
    /// The stable code of this error.
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::Client(error) => error.code(),
            Self::GroupsDiffer { .. } | Self::NoHeaders => ErrorCode::Refused,
            Self::InvalidCommand(_) => ErrorCode::InvalidPayload,
            Self::InvalidRecord(InvalidRecord::TooLarge) => ErrorCode::PayloadTooLarge,
            Self::InvalidRecord(_) => ErrorCode::InvalidPayload,
            Self::Refused(refusal) => refusal.code(),
            Self::TooSlow { .. } => ErrorCode::TooSlow,
        }
    }

    /// Whether records may have been appended, or another change made, or may still be. Queries never have an
    /// effect.
    pub const fn effect(&self) -> Effect {
        match self {
            Self::Client(error) => error.effect(),
            Self::GroupsDiffer { .. }
            | Self::InvalidCommand(_)
            | Self::InvalidRecord(_)
            | Self::NoHeaders
            | Self::Refused(_)
            | Self::TooSlow { .. } => Effect::None,
        }
    }

    /// Whether the same operation may succeed later. Look at [`effect`](Self::effect) first.
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::Client(error) => error.is_retryable(),
            Self::Refused(refusal) => refusal.code().is_retryable(),
            Self::GroupsDiffer { .. }
            | Self::InvalidCommand(_)
            | Self::InvalidRecord(_)
            | Self::NoHeaders
            | Self::TooSlow { .. } => false,
        }
    }
}

/// Handlers may use `?` on it.
impl From<Error> for HandlerError {
    fn from(error: Error) -> Self {
        Self::caused(&error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A refusal has changed nothing, or callers could not try again.
    #[test]
    fn only_a_lost_answer_leaves_the_outcome_unknown() {
        for number in 1..=19 {
            let refusal = Refusal::from_parts(number, 7).unwrap();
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
