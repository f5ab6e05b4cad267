//! The error that every port reports: a code, a message, and whether the request may have taken
//! effect.
//!
//! Pure.

use std::fmt;

use zmesh_mesh::{RequestError, TickError};

use crate::access::{Denied, Verb};
use crate::error::{Effect, ErrorCode};
use crate::kv::redis::reply::ErrorClass;
use crate::memory::Exhausted;
use crate::publish::PublishError;
use crate::{kv, log};

/// A mesh error, with a message for clients that do not know the error codes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Problem {
    pub(crate) code: ErrorCode,
    pub(crate) effect: Effect,
    pub(crate) message: String,
}

impl Problem {
    pub(crate) fn new(code: ErrorCode, effect: Effect, message: impl Into<String>) -> Self {
        let message = message.into();
        // The code is reported separately.
        let message = match message.strip_prefix(&format!("{code}: ")) {
            Some(rest) => rest.to_owned(),
            None => message,
        };
        Self { code, effect, message }
    }

    /// A limit was reached and the request had no effect.
    pub(crate) fn busy(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Busy, Effect::None, message)
    }

    /// The request is invalid and had no effect.
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::InvalidPayload, Effect::None, message)
    }

    /// Returns whether the policy has denied the operation. Other refusals have the same code, and
    /// a denial from another node arrives as text.
    pub(crate) fn is_denial(&self) -> bool {
        let names = |verb: &Verb| self.message.contains(&format!(" may not {verb} \""));
        self.code == ErrorCode::Refused && Verb::ALL.iter().any(names)
    }

    /// Marks this as the error of an operation that may have been applied, at least in part.
    pub(crate) fn in_part(self) -> Self {
        Self { effect: Effect::Unknown, ..self }
    }

    /// Marks this as the error of a read, which never has an effect.
    pub(crate) fn of_read(self) -> Self {
        let message = self.message.strip_prefix("the outcome is unknown: ").map(str::to_owned);
        Self { effect: Effect::None, message: message.unwrap_or(self.message), ..self }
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

macro_rules! from_errors {
    ($($error:ty),+) => {
        $(impl From<$error> for Problem {
            fn from(error: $error) -> Self {
                Self::new(error.code(), error.effect(), error.to_string())
            }
        })+
    };
}

from_errors!(kv::Error, log::Error, log::groups::GroupError, PublishError);

impl From<RequestError> for Problem {
    fn from(error: RequestError) -> Self {
        let code = error.code();
        let effect = error.effect();
        if let RequestError::Handler { peer, message, .. } = &error {
            return Self::new(code, effect, format!("{peer}: {message}"));
        }
        Self::new(code, effect, error.to_string())
    }
}

impl From<Denied> for Problem {
    fn from(denied: Denied) -> Self {
        Self::new(denied.code(), Effect::None, denied.to_string())
    }
}

impl From<Exhausted> for Problem {
    fn from(error: Exhausted) -> Self {
        let code = if error.is_temporary() { ErrorCode::Busy } else { ErrorCode::PayloadTooLarge };
        Self::new(code, Effect::None, error.to_string())
    }
}

impl From<TickError> for Problem {
    fn from(error: TickError) -> Self {
        // A tick that returned an error was not sent.
        Self::new(error.code(), Effect::None, error.to_string())
    }
}

impl From<Problem> for kv::redis::reply::Error {
    fn from(problem: Problem) -> Self {
        let (class, code) = match problem.effect {
            Effect::Unknown => (ErrorClass::Uncertain, "UNCERTAIN"),
            Effect::None if problem.is_denial() => (ErrorClass::Denied, "NOPERM"),
            Effect::None if problem.code.is_retryable() => (ErrorClass::Unavailable, "TRYAGAIN"),
            Effect::None => (ErrorClass::Refused, "ERR"),
        };
        Self::formatted(class, format!("{code} {problem}"))
    }
}
