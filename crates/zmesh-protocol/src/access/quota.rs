//! Quotas of bytes and of operations per second.
//!
//! Pure.

use std::fmt;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use super::identity::Who;
use super::ranges::Span;

/// What a [`Quota`] limits.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    /// Each matching identity: its operations, and the size of the keys that it may write. For each
    /// of the two limits, the most specific pattern that sets it applies.
    Identity(Who),
    /// The keys with this prefix: their size, and the reads and writes of all clients together.
    Prefix(String),
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Identity(who) => write!(f, "identity {who}"),
            Self::Prefix(prefix) => write!(f, "prefix {prefix:?}"),
        }
    }
}

/// Limits for clients, which apply while the policy is enforced.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Quota {
    /// What is limited.
    pub scope: Scope,
    /// The maximum size of the keys and their values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// The operations per second that each node accepts, with bursts of as many.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<NonZeroU32>,
}

impl Quota {
    /// Creates a quota. One without limits removes the quota of its scope.
    pub const fn new(scope: Scope, bytes: Option<u64>, rate: Option<NonZeroU32>) -> Self {
        Self { scope, bytes, rate }
    }
}

impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.scope)?;
        self.bytes.map_or(Ok(()), |bytes| write!(f, ", {bytes} bytes"))?;
        self.rate.map_or(Ok(()), |rate| write!(f, ", {rate} a second"))
    }
}

/// A limit on the total size of some keys.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct ByteQuota {
    /// The scope of the quota that sets the limit.
    pub scope: Scope,
    /// The keys that count: sorted and disjoint.
    pub spans: Vec<Span>,
    /// The limit.
    pub bytes_max: u64,
}
