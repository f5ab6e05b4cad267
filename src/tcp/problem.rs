//! Why a request was not done, and whether it may have been done nevertheless.
//!
//! Pure.

use std::fmt;

use crate::{Effect, ErrorCode, kv, log};

/// An error of the mesh, in words for clients that know none of its codes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Problem {
    pub(super) code: ErrorCode,
    pub(super) effect: Effect,
    message: String,
}

impl Problem {
    pub(super) fn new(code: ErrorCode, effect: Effect, message: impl Into<String>) -> Self {
        let message = message.into();
        // The code is said anyway.
        let message = match message.strip_prefix(&format!("{code}: ")) {
            Some(rest) => rest.to_owned(),
            None => message,
        };
        Self { code, effect, message }
    }

    /// Something has reached a limit. Nothing was done.
    pub(super) fn busy(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Busy, Effect::None, message)
    }

    /// The request itself is wrong. Nothing was done.
    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::InvalidPayload, Effect::None, message)
    }

    /// As an error of something of which a part was done before.
    pub(super) fn in_part(self) -> Self {
        Self { effect: Effect::Unknown, ..self }
    }

    /// As an error of something that changes nothing, whatever became of it.
    pub(super) fn of_read(self) -> Self {
        Self { effect: Effect::None, ..self }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { code, effect, message } = self;
        let known = match effect {
            _ if code.is_applied() => "it was done",
            Effect::None => "nothing was done",
            Effect::Unknown => "it may have been done",
        };
        write!(f, "{code}: {message} ({known})")
    }
}

impl From<kv::Error> for Problem {
    fn from(error: kv::Error) -> Self {
        Self::new(error.code(), error.effect(), error.to_string())
    }
}

impl From<log::Error> for Problem {
    fn from(error: log::Error) -> Self {
        Self::new(error.code(), error.effect(), error.to_string())
    }
}

impl From<log::groups::GroupError> for Problem {
    fn from(error: log::groups::GroupError) -> Self {
        Self::new(error.code(), error.effect(), error.to_string())
    }
}

impl From<Problem> for kv::redis::reply::Error {
    fn from(problem: Problem) -> Self {
        let kind = match problem.effect {
            Effect::Unknown => "UNCERTAIN",
            Effect::None if problem.code.is_retryable() => "TRYAGAIN",
            Effect::None => "ERR",
        };
        format!("{kind} {problem}").into()
    }
}
