//! The credentials that are about to expire.
//!
//! Pure.

use std::fmt;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use zmesh_base::NodeId;

use super::definition::Definition;
use super::ledger::CredentialLedger;
use super::policy::Policy;

/// How long before its expiry a credential or a certificate is reported.
pub const NOTICE: Duration = Duration::from_secs(7 * 24 * 3_600);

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
                let identity = identity.clone();
                let kind = kind.to_owned();
                all.push(ExpiringCredential { seconds, identity, kind, id });
            }
        };
        for token in self.join_tokens().filter(|it| it.is_needed_again()) {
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

/// Whether a credential is a token in the overlap of a rotation. Only members have the ledger. Other
/// nodes assume so if its identity has a token of the same kind that lasts longer.
pub fn is_replaced(
    credential: &ExpiringCredential,
    definition: &Definition,
    ledger: Option<&CredentialLedger>,
) -> bool {
    let ExpiringCredential { identity, id: Some(id), .. } = credential else { return false };
    let joining = definition.join_tokens.iter().filter(|it| it.program().0 == *identity);
    let joining = joining.map(|it| (it.id(), it.until, ledger.map(|all| all.is_retiring(&it.key))));
    let bearers = definition.identities.get(identity).into_iter().flat_map(|it| &it.tokens);
    let bearers = bearers
        .map(|(hash, it)| (hash.id(), it.until, ledger.map(|all| all.is_retiring_bearer(hash))));
    [Vec::from_iter(joining), Vec::from_iter(bearers)].iter().any(|kind| {
        kind.iter().filter(|token| token.0 == *id).any(|(_, until, is_retiring)| {
            is_retiring.unwrap_or_else(|| kind.iter().any(|it| it.1.is_none() || it.1 > *until))
        })
    })
}

/// The last expiry that a policy has applied, and the next. It is outdated at any time that is not
/// between them.
pub fn nearest_expiries(policy: &Policy) -> (Option<SystemTime>, Option<SystemTime>) {
    (policy.expiries().filter(|until| *until <= policy.now).max(), policy.next_expiry())
}

impl ExpiringCredential {
    /// The time that is left, as rounded text such as `6days 3h`.
    pub fn time_left(&self) -> String {
        rounded(self.seconds)
    }
}

/// A number of seconds as rounded text.
pub fn rounded(seconds: u64) -> String {
    let unit = [3_600, 60].into_iter().find(|unit| seconds >= *unit).unwrap_or(1);
    humantime::format_duration(Duration::from_secs(seconds / unit * unit)).to_string()
}

impl fmt::Display for ExpiringCredential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { identity, kind, .. } = self;
        let left = self.time_left();
        let id = self.id.as_ref().map(|id| format!(" {id}")).unwrap_or_default();
        write!(f, "the {kind}{id} of {identity} expires in {left}")
    }
}
