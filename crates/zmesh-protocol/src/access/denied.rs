//! The error of an operation that the policy does not allow.
//!
//! Pure.

use std::fmt;

use serde::{Deserialize, Serialize};
use zmesh_base::ErrorCode;

use super::identity::Identity;
use super::rule::{RuleObject, Verb};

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

    /// The command that allows the operation. The client has chosen `what`, so a placeholder stands
    /// for one that a shell would interpret, for a range, and for everything.
    fn grant(&self) -> String {
        let Self { who, verb, what, .. } = self;
        let name = who.name();
        let is_plain = |it: char| it.is_ascii_alphanumeric() || "._-/:*>".contains(it);
        let is_named = what.starts_with(|it: char| it.is_ascii_alphanumeric() || "_/".contains(it));
        let what = match verb.object() {
            _ if is_named && what.chars().all(is_plain) && !what.contains("..") => {
                if what.contains(['*', '>']) { format!("'{what}'") } else { what.clone() }
            }
            RuleObject::Key => "PREFIX".to_owned(),
            RuleObject::Subject => "SUBJECT".to_owned(),
            RuleObject::Topic => "TOPIC".to_owned(),
        };
        format!("zmesh access grant {name} {verb} {what}")
    }
}

impl fmt::Display for Denied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} may not {} \"{}\": ", self.who.name(), self.verb, self.what)?;
        let reason = match self.cause {
            Cause::Bytes => "its quota of bytes is used up; delete keys, or ask for a larger quota",
            Cause::NoRule => {
                let grant = self.grant();
                return write!(f, "no rule allows it; an administrator can run `{grant}`");
            }
            Cause::Pending => "this node has not received the access policy yet; try again",
            Cause::Rate => "its rate quota is used up; try again more slowly",
            Cause::Reserved => "only an administrator may",
            Cause::Revoked => "the identity is revoked or has expired",
        };
        f.write_str(reason)
    }
}

impl std::error::Error for Denied {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_names_a_grant_that_is_safe_to_paste() {
        for (verb, what, expected) in [
            (Verb::Read, "payroll/ada", "read payroll/ada"),
            (Verb::Subscribe, "shop.>", "subscribe 'shop.>'"),
            (Verb::Write, "a' b", "write PREFIX"),
            (Verb::Write, "*", "write PREFIX"),
            (Verb::Read, "a..c", "read PREFIX"),
            (Verb::Consume, "", "consume TOPIC"),
        ] {
            let denied = Denied::new(Identity::anonymous(), verb, what.as_bytes(), Cause::NoRule);
            let expected = format!("`zmesh access grant anonymous {expected}`");
            assert!(denied.to_string().ends_with(&expected), "{denied}");
        }
    }
}
