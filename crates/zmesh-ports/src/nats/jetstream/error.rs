//! The errors of the JetStream API. Clients compare their codes, and some compare their texts.
//!
//! Pure.

use std::borrow::Cow;
use std::fmt::Display;

use crate::error::{Effect, ErrorCode};
use crate::log::{self, Refusal};
use crate::port::problem::Problem;

pub(super) type ApiResult<T> = Result<T, ApiError>;

/// The `error` of a response.
#[derive(Clone, Debug, Eq, PartialEq, serde::Serialize)]
pub(super) struct ApiError {
    /// The class, as in HTTP.
    pub(super) code: u16,
    pub(super) err_code: u16,
    pub(super) description: Cow<'static, str>,
}

impl ApiError {
    pub(super) const BAD_REQUEST: Self = Self::fixed(400, 10003, "bad request");
    pub(super) const CONTENDED: Self = Self::fixed(429, 10167, "too many requests");
    pub(super) const NAME_MISMATCH: Self =
        Self::fixed(400, 10056, "stream name in subject does not match request");
    pub(super) const NO_CONSUMER: Self = Self::fixed(404, 10014, "consumer not found");
    pub(super) const NO_STREAM: Self = Self::fixed(404, 10059, "stream not found");
    pub(super) const SEALED: Self = Self::fixed(400, 10109, "invalid operation on sealed stream");
    pub(super) const TOO_LARGE: Self =
        Self::fixed(400, 10054, "message size exceeds maximum allowed");
    pub(super) const TOO_MANY_CONSUMERS: Self =
        Self::fixed(400, 10026, "maximum consumers limit reached");

    pub(super) fn new(code: u16, err_code: u16, description: impl Display) -> Self {
        Self { code, err_code, description: description.to_string().into() }
    }

    pub(super) const fn fixed(code: u16, err_code: u16, description: &'static str) -> Self {
        Self { code, err_code, description: Cow::Borrowed(description) }
    }

    pub(super) fn invalid_config(description: impl Display) -> Self {
        Self::new(500, 10052, description)
    }

    pub(super) fn invalid_json(cause: impl Display) -> Self {
        Self::new(400, 10025, format_args!("invalid JSON: {cause}"))
    }

    /// A client has asked not to have its configuration adjusted.
    pub(super) fn pedantic(cause: impl Display) -> Self {
        Self::new(400, 10157, format_args!("pedantic mode: {cause}"))
    }

    pub(super) fn unsupported(feature: impl Display) -> Self {
        Self::new(400, 10003, format_args!("zmesh does not support {feature}"))
    }

    /// Fails with this error if the condition holds.
    pub(super) fn when(self, is_violated: bool) -> ApiResult<()> {
        if is_violated { Err(self) } else { Ok(()) }
    }

    pub(super) fn is_missing(&self) -> bool {
        self.code == 404
    }

    pub(super) fn is_temporary(&self) -> bool {
        self.code == 503
    }
}

/// Fails with an error of class 400 if the condition holds.
pub(super) fn reject(is_violated: bool, err_code: u16, description: &'static str) -> ApiResult<()> {
    ApiError::fixed(400, err_code, description).when(is_violated)
}

impl From<Problem> for ApiError {
    fn from(problem: Problem) -> Self {
        if problem.is_denial() {
            Self::new(403, 10003, format_args!("permissions violation: {}", problem.message))
        } else if problem.code == ErrorCode::PayloadTooLarge {
            Self::TOO_LARGE
        } else if problem.code == ErrorCode::NoSpace {
            Self::new(503, 10023, format_args!("insufficient resources: {problem}"))
        } else if problem.code.is_retryable() || problem.effect == Effect::Unknown {
            Self::new(
                503,
                10008,
                format_args!("JetStream system temporarily unavailable: {problem}"),
            )
        } else {
            Self::new(500, 10051, problem)
        }
    }
}

impl From<log::Error> for ApiError {
    #[expect(clippy::wildcard_enum_match_arm, reason = "JetStream has no code for the others")]
    fn from(error: log::Error) -> Self {
        match &error {
            log::Error::Refused(
                Refusal::NoSubjects | Refusal::TopicRemade { .. } | Refusal::TopicUnknown,
            ) => Self::NO_STREAM,
            log::Error::Refused(Refusal::GroupsFull { .. }) => Self::TOO_MANY_CONSUMERS,
            log::Error::Refused(Refusal::Options) => Self::invalid_config(error),
            log::Error::Refused(Refusal::OptionsChanged) => Self::CONTENDED,
            log::Error::Refused(Refusal::Outdated) => Self::new(503, 10076, error),
            log::Error::Refused(Refusal::Sealed) => Self::SEALED,
            log::Error::Refused(Refusal::SubjectsOverlap) => {
                Self::fixed(400, 10065, "subjects overlap with an existing stream")
            }
            log::Error::Refused(Refusal::TopicsFull { .. }) => {
                Self::fixed(400, 10027, "maximum number of streams reached")
            }
            _ => Problem::from(error).into(),
        }
    }
}
