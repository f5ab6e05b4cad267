//! The error of an operation that the policy does not allow.
//!
//! Pure.

use std::fmt;

use serde::{Deserialize, Serialize};
use zmesh_base::ErrorCode;

use super::identity::Identity;
use super::rule::Verb;

/// How much of a name an error repeats.
const WHAT_BYTES_MAX: usize = 256;

/// An operation that was not allowed, and was not applied.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Denied {
    /// Who asked.
    pub who: Identity,
    /// What they wanted to do.
    pub verb: Verb,
    /// The subject, key or topic, shortened and with ASCII escapes.
    pub what: String,
    /// Why it was not allowed.
    pub cause: Cause,
}

/// Why an operation was [`Denied`].
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Cause {
    /// The write would exceed a quota of bytes.
    Bytes,
    /// No rule allows it.
    NoRule,
    /// The node has not received the cluster's policy yet. A retry may succeed.
    Pending,
    /// A rate quota is exhausted. A retry may succeed.
    Rate,
    /// Only administrators may do it, whatever the rules say.
    Reserved,
    /// The identity is revoked or has expired.
    Revoked,
}

impl Denied {
    /// Describes a denial.
    #[cold]
    pub fn new(who: Identity, verb: Verb, what: &[u8], cause: Cause) -> Self {
        let what = what[..what.len().min(WHAT_BYTES_MAX)].escape_ascii().to_string();
        Self { who, verb, what, cause }
    }

    /// The code that the caller gets.
    pub const fn code(&self) -> ErrorCode {
        match self.cause {
            Cause::Bytes => ErrorCode::QuotaExceeded,
            Cause::NoRule | Cause::Reserved | Cause::Revoked => ErrorCode::Refused,
            Cause::Pending | Cause::Rate => ErrorCode::Busy,
        }
    }
}

impl fmt::Display for Denied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = match self.cause {
            Cause::Bytes => "its quota of bytes is used up; delete keys, or ask for a larger quota",
            Cause::NoRule => "no rule allows it; an administrator can `zmesh access grant` it",
            Cause::Pending => "this node has not received the access policy yet; try again",
            Cause::Rate => "its rate quota is used up; try again more slowly",
            Cause::Reserved => "only an administrator may",
            Cause::Revoked => "the identity is revoked or has expired",
        };
        write!(f, "{} may not {} \"{}\": {reason}", self.who.name(), self.verb, self.what)
    }
}

impl std::error::Error for Denied {}
