//! Shell: Replaces the credentials of an identity in one step.

use std::time::{Duration, SystemTime};

use zmesh_base::{NodeId, erased};
use zmesh_protocol::access::amendment::LedgerStep;
use zmesh_protocol::access::{Account, Change, Definition, JoinToken, Rejected};
use zmesh_transport::keys::{KeyPair, PublicKey, Role};

use super::{Terms, Token, TokenDraft};
use crate::access::{self, Access};

/// The lifetime of new tokens if the old ones had one.
const TTL: Duration = Duration::from_secs(90 * 24 * 3_600);

/// How to [`rotate`] credentials.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Rotation {
    /// How long the old credentials keep working [default: not at all]. The caller's own work at
    /// least for the timeout of the operation.
    pub overlap: Duration,
    /// The lifetime of the new tokens; `Some(None)` for no limit [default: for each kind of token,
    /// 90 days if all old ones had a limit, and otherwise none].
    pub ttl: Option<Option<Duration>>,
    /// New keys for the identity.
    pub keys: Vec<PublicKey>,
}

/// The new tokens of an identity. They cannot be shown again.
#[derive(Clone)]
#[non_exhaustive]
pub struct Rotated {
    /// The revision of the policy.
    pub revision: u64,
    /// A join token and its record, if the identity had one, had keys and gets no new ones, or had
    /// no credential.
    pub join_token: Option<(Token, JoinToken)>,
    /// A bearer token, if the identity had one.
    pub bearer_token: Option<String>,
}

/// Revokes all keys and tokens of a client or an administrator after an overlap, and issues new
/// tokens of the same kinds. A join token replaces its keys, unless it gets new ones. Its rules and
/// quotas remain. Keys that an old join token admits during the overlap end with it.
///
/// # Errors
///
/// As [`Access::change`]. It is `Rejected` for a peer, for a revoked identity and for a key that
/// is not new.
///
/// # Cancel safety
///
/// Dropping the future may replace the credentials with tokens that nobody has. Rotate them again.
#[erased]
pub async fn rotate(
    access: &Access,
    name: &NodeId,
    rotation: &Rotation,
) -> Result<Rotated, access::Error> {
    let stored = access.read_stored().await?;
    let now = access.read_clock().await;
    let (account, old_tokens) = credentials_of(&stored.definition, name)?;
    if let Some(key) = rotation.keys.iter().find(|key| account.keys.contains(key)) {
        return Err(
            Rejected::Invalid(format!("{name} has the key {key}; generate a new one")).into()
        );
    }
    // The end of an earlier overlap is no lifetime.
    let ledger = &stored.ledger;
    let joining = old_tokens.iter().filter(|it| !ledger.is_retiring(&it.key));
    let bearers = account.tokens.iter().filter(|(hash, _)| !ledger.is_retiring_bearer(hash));
    let ttl = rotation.lifetime(joining.map(|it| it.until));
    let bearer_ttl = rotation.lifetime(bearers.map(|(_, it)| it.until));
    let needs_key = !account.keys.is_empty() || account.tokens.is_empty();
    let joins = !old_tokens.is_empty()
        || !account.temporary_keys.is_empty()
        || (needs_key && rotation.keys.is_empty());
    let is_own = access.node().keys().map(KeyPair::public).is_some_and(|key| {
        account.keys.contains(&key) || old_tokens.iter().any(|token| token.guest == Some(key))
    });
    // The response must still reach a caller that replaces its own credentials.
    let overlap = if is_own { rotation.overlap.max(access.timeout()) } else { rotation.overlap };
    let overlap = u64::try_from(overlap.as_millis()).unwrap_or(u64::MAX);
    let mut steps = vec![LedgerStep::Retire { name: name.clone(), overlap, joins }];
    let mut changes = Vec::new();
    let mut join_token = None;
    if joins {
        let name = Some(name.clone());
        let discoverable = account.discoverable;
        let terms = Terms { name, discoverable, ..Terms::new(account.role, ttl) };
        let draft = TokenDraft::new(access.node(), &terms, &stored, now)?;
        steps.extend(draft.steps);
        changes.extend(draft.changes);
        join_token = Some(draft.issued);
    }
    let mut bearer_token = None;
    if !account.tokens.is_empty() {
        let until = bearer_ttl.and_then(|ttl| now.checked_add(ttl));
        let (token, change) = access::draft_bearer(name.clone(), until)?;
        changes.push(change);
        bearer_token = Some(token);
    }
    if !rotation.keys.is_empty() {
        let mut renewed = account;
        renewed.keys = rotation.keys.iter().copied().collect();
        renewed.tokens = Default::default();
        changes.insert(0, Change::Expect(stored.definition.revision));
        changes.push(Change::AddIdentity(name.clone(), renewed));
    }
    Ok(Rotated { revision: access.amend(steps, changes).await?, join_token, bearer_token })
}

/// The account of an identity, which may exist only as the name on its tokens, and those tokens.
fn credentials_of<'a>(
    policy: &'a Definition,
    name: &NodeId,
) -> Result<(Account, Vec<&'a JoinToken>), Rejected> {
    let is_its =
        |token: &&JoinToken| token.name.as_ref() == Some(name) || token.program().0 == *name;
    let tokens = Vec::from_iter(policy.join_tokens.iter().filter(is_its));
    let implied = tokens.last().map(|token| Account::new(token.role));
    let account = policy.identities.get(name).cloned().or(implied);
    let mut account = account.ok_or_else(|| Rejected::NotFound(format!("identity {name}")))?;
    account.discoverable |= tokens.iter().any(|token| token.discoverable);
    let reason = match account.role {
        Role::Admin | Role::Client if tokens.iter().all(|it| it.role != Role::Peer) => {
            return Ok((account, tokens));
        }
        Role::Admin | Role::Client | Role::Peer => {
            "is a peer or has a peer's token, and needs a new key file instead"
        }
        Role::Revoked => "is revoked: add it again, and then create a token",
    };
    Err(Rejected::Invalid(format!("{name} {reason}")))
}

impl Rotation {
    /// The lifetime of a token that replaces some with these expiries.
    fn lifetime(&self, old: impl Iterator<Item = Option<SystemTime>>) -> Option<Duration> {
        let all_expire = old.map(|until| until.is_some()).min().unwrap_or(false);
        self.ttl.unwrap_or_else(|| all_expire.then_some(TTL))
    }
}

impl std::fmt::Debug for Rotated {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rotated").field("revision", &self.revision).finish_non_exhaustive()
    }
}
