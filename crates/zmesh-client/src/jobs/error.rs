//! Errors of jobs, their results and their schedules.

use std::time::Duration;

use zmesh_base::Effect;
use zmesh_base::error::ErrorCode;
use zmesh_commands::log::groups::JobFailure;
use zmesh_protocol::payload::PayloadError;

use crate::log::groups::GroupError;
use crate::{kv, log};

/// Why an operation of [`Jobs`](super::Jobs) has failed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The job has become a dead letter. If it is requeued, it can still get a result.
    #[error("the job has failed for good: {}", .0.error)]
    Failed(JobFailure),
    /// An argument is invalid, such as a cron expression. Nothing was changed.
    #[error("{0}")]
    Invalid(String),
    /// The log has failed, or refused the operation.
    #[error(transparent)]
    Log(#[from] GroupError),
    /// The job is finished, but there is no result.
    #[error(
        "the job has no result: that has expired, its worker stored none, or the job was discarded"
    )]
    NoResult,
    /// A payload or a result does not fit its type.
    #[error(transparent)]
    Payload(#[from] PayloadError),
    /// The store has failed, or refused the operation.
    #[error(transparent)]
    Store(#[from] kv::Error),
    /// The wait for the result has ended, but not the job.
    #[error("the job has no result after {0:?}, and may still run")]
    Timeout(Duration),
    /// The job was cancelled, so it has no result.
    #[error("the job was cancelled")]
    Cancelled,
    /// Neither the queue nor the store has the job.
    #[error("there is no such job: the id is wrong, its result has expired, or it was discarded")]
    Unknown,
    /// The job is done, but the store has refused its result for this reason.
    #[error("the job has run, but its result was not stored: {0}")]
    Unstored(String),
}

impl Error {
    /// The stable code.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Failed(_) => ErrorCode::HandlerError,
            Self::Invalid(_) | Self::Payload(_) => ErrorCode::InvalidPayload,
            Self::Log(error) => error.code(),
            Self::Cancelled | Self::NoResult | Self::Unknown | Self::Unstored(_) => {
                ErrorCode::NotFound
            }
            Self::Store(error) => error.code(),
            Self::Timeout(_) => ErrorCode::RequestTimeout,
        }
    }

    /// Whether the operation, or the job that it has waited for, may have taken effect.
    pub fn effect(&self) -> Effect {
        match self {
            Self::Cancelled
            | Self::Failed(_)
            | Self::NoResult
            | Self::Timeout(_)
            | Self::Unstored(_) => Effect::Unknown,
            Self::Invalid(_) | Self::Payload(_) | Self::Unknown => Effect::None,
            Self::Log(error) => error.effect(),
            Self::Store(error) => error.effect(),
        }
    }

    /// Whether the same call may succeed later.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Cancelled
            | Self::Failed(_)
            | Self::Invalid(_)
            | Self::NoResult
            | Self::Payload(_)
            | Self::Unknown
            | Self::Unstored(_) => false,
            Self::Log(error) => error.is_retryable(),
            Self::Store(error) => error.is_retryable(),
            Self::Timeout(_) => true,
        }
    }

    pub(super) fn invalid(error: impl ToString) -> Self {
        Self::Invalid(error.to_string())
    }
}

impl From<log::Error> for Error {
    fn from(error: log::Error) -> Self {
        Self::Log(error.into())
    }
}
