//! Rules: who may do what to which subjects, keys or topics.
//!
//! Pure. Invariant: the `what` of a rule is valid for its verb, and in canonical form.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use zmesh_base::limit::RULE_PREFIX_BYTES;

use super::identity::Who;
use super::ranges::Span;
use super::text::InvalidPolicy;
use crate::pattern::Pattern;

const TOPIC_BYTES_MAX: usize = 255;

/// What a rule allows. No verb implies another.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
pub enum Verb {
    /// Send calls, requests and ticks to a subject.
    Call,
    /// Handle the calls, requests and ticks of a subject.
    Serve,
    /// Publish to a subject.
    Publish,
    /// Receive the publications of a subject.
    Subscribe,
    /// Read, list and watch keys.
    Read,
    /// Set and delete keys.
    Write,
    /// Append records to a topic.
    Append,
    /// Read a topic, and use its cursors and consumer groups.
    Consume,
    /// Create, change, truncate and delete a topic.
    Manage,
}

/// What a verb applies to.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum RuleObject {
    Key,
    Subject,
    Topic,
}

impl Verb {
    /// Every verb.
    pub const ALL: [Self; 9] = [
        Self::Call,
        Self::Serve,
        Self::Publish,
        Self::Subscribe,
        Self::Read,
        Self::Write,
        Self::Append,
        Self::Consume,
        Self::Manage,
    ];

    /// The name in rules and output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Call => "call",
            Self::Serve => "serve",
            Self::Publish => "publish",
            Self::Subscribe => "subscribe",
            Self::Read => "read",
            Self::Write => "write",
            Self::Append => "append",
            Self::Consume => "consume",
            Self::Manage => "manage",
        }
    }

    pub(super) const fn object(self) -> RuleObject {
        match self {
            Self::Call | Self::Serve | Self::Publish | Self::Subscribe => RuleObject::Subject,
            Self::Read | Self::Write => RuleObject::Key,
            Self::Append | Self::Consume | Self::Manage => RuleObject::Topic,
        }
    }
}

impl fmt::Display for Verb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for Verb {
    type Err = InvalidPolicy;

    fn from_str(text: &str) -> Result<Self, InvalidPolicy> {
        Self::ALL.into_iter().find(|verb| verb.name() == text).ok_or_else(|| {
            let all = Self::ALL.map(Self::name).join(", ");
            InvalidPolicy(format!("verb {text:?}: expected one of {all}"))
        })
    }
}

/// One permission. Its text form is `WHO VERB WHAT`, such as `billing-* write invoices/*`.
///
/// | Verbs | `WHAT` |
/// |---|---|
/// | `call`, `serve`, `publish`, `subscribe` | A subject, or a pattern with `*` and `>`. |
/// | `read`, `write` | A key prefix. The `*` at its end is optional. |
/// | `append`, `consume`, `manage` | A topic, or a prefix followed by `*`. |
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd)]
#[serde(try_from = "String")]
pub struct Rule {
    who: Who,
    verb: Verb,
    what: String,
}

impl Rule {
    /// Creates a rule.
    ///
    /// # Errors
    ///
    /// [`InvalidPolicy`]: `what` is not valid for the verb.
    pub fn new(who: Who, verb: Verb, what: &str) -> Result<Self, InvalidPolicy> {
        let invalid = |reason: &str| InvalidPolicy(format!("{verb} {what:?}: {reason}"));
        if what.is_empty() {
            return Err(invalid("nothing is named; `*` is every key or topic, `>` every subject"));
        }
        let stem = what.strip_suffix('*').unwrap_or(what);
        let is_of_topic = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        let what = match verb.object() {
            RuleObject::Key if stem.len() > RULE_PREFIX_BYTES => {
                return Err(invalid(&format!("a prefix is limited to {RULE_PREFIX_BYTES} bytes")));
            }
            RuleObject::Key if stem.contains('*') => {
                return Err(invalid("a key prefix may have a `*` only at its end"));
            }
            RuleObject::Key => format!("{stem}*"),
            RuleObject::Subject => {
                Pattern::new(what).map_err(|error| invalid(&error.to_string()))?;
                what.to_owned()
            }
            RuleObject::Topic if stem.len() > TOPIC_BYTES_MAX || !stem.bytes().all(is_of_topic) => {
                return Err(invalid("expected a topic, or a prefix followed by `*`"));
            }
            RuleObject::Topic => what.to_owned(),
        };
        Ok(Self { who, verb, what })
    }

    /// The identities to which the rule applies.
    pub const fn who(&self) -> &Who {
        &self.who
    }

    /// What they may do.
    pub const fn verb(&self) -> Verb {
        self.verb
    }

    /// The subjects, keys or topics. A prefix ends with `*`.
    pub fn what(&self) -> &str {
        &self.what
    }

    /// The keys or topics as a range.
    pub(super) fn span(&self) -> Span {
        match self.what.strip_suffix('*') {
            Some(prefix) => Span::prefix(prefix),
            None => Span::one(&self.what),
        }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.who, self.verb, self.what)
    }
}

impl FromStr for Rule {
    type Err = InvalidPolicy;

    fn from_str(text: &str) -> Result<Self, InvalidPolicy> {
        // A key may end with a space, so only a rule that also begins with one is padded.
        let text = if text.starts_with(char::is_whitespace) { text.trim() } else { text };
        let mut words = text.splitn(3, ' ');
        match (words.next(), words.next(), words.next()) {
            (Some(who), Some(verb), Some(what)) => Self::new(who.parse()?, verb.parse()?, what),
            _ => Err(InvalidPolicy(format!("rule {text:?}: expected WHO VERB WHAT"))),
        }
    }
}

impl TryFrom<String> for Rule {
    type Error = InvalidPolicy;

    fn try_from(text: String) -> Result<Self, InvalidPolicy> {
        text.parse()
    }
}

impl Serialize for Rule {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}
