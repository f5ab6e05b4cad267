//! The credentials that are about to expire.
//!
//! Pure.

use std::fmt;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::policy::Policy;
use crate::id::NodeId;
use crate::keys::Role;

/// How long before its expiry a credential is reported.
const NOTICE: Duration = Duration::from_secs(7 * 24 * 3_600);

/// A token or an identity that expires within a week.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[non_exhaustive]
pub struct ExpiringCredential {
    /// The seconds that are left.
    pub seconds: u64,
    /// The identity that loses it.
    pub identity: NodeId,
    /// `join token`, `bearer token`, or `account` for the identity as a whole.
    pub kind: String,
    /// The id of a token.
    pub id: Option<String>,
}

impl Policy {
    /// The credentials that expire within a week of `now`, soonest first. Join tokens for peers and
    /// for a single use are left out, because nothing needs them a second time.
    pub fn expiring(&self, now: SystemTime) -> Vec<ExpiringCredential> {
        let mut all = Vec::new();
        let mut add = |identity: &NodeId, kind: &str, id, until: Option<SystemTime>| {
            let left = until.and_then(|until| until.duration_since(now).ok());
            if let Some(seconds) = left.filter(|left| *left <= NOTICE).map(|left| left.as_secs()) {
                let (identity, kind) = (identity.clone(), kind.to_owned());
                all.push(ExpiringCredential { seconds, identity, kind, id });
            }
        };
        for token in self.join_tokens().filter(|it| it.role != Role::Peer && !it.single_use) {
            add(&token.program().0, "join token", Some(token.id()), token.until);
        }
        for (name, account) in &self.definition().identities {
            add(name, "account", None, account.until);
            for (hash, token) in &account.tokens {
                add(name, "bearer token", Some(hash.id()), token.until);
            }
        }
        all.sort();
        all
    }
}

impl ExpiringCredential {
    /// The time that is left, as rounded text such as `6days 3h`.
    pub fn time_left(&self) -> String {
        let unit = [3_600, 60].into_iter().find(|unit| self.seconds >= *unit).unwrap_or(1);
        humantime::format_duration(Duration::from_secs(self.seconds / unit * unit)).to_string()
    }
}

impl fmt::Display for ExpiringCredential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self { identity, kind, .. }, left) = (self, self.time_left());
        let id = self.id.as_ref().map(|id| format!(" {id}")).unwrap_or_default();
        write!(f, "the {kind}{id} of {identity} expires in {left}")
    }
}
