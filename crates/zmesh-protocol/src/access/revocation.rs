//! Makes revocations final.
//!
//! However a token leaves the policy before it expires, the ledger records it, and withdraws it
//! again from whatever brings it back. Keys stay in [`Definition::revoked_keys`]. Tokens and
//! temporary keys are there only for a while: nodes refuse what they do not know anyway.
//!
//! Pure and deterministic. Invariant: a credential that has been revoked is in no later definition.

use std::time::{Duration, SystemTime};

use zmesh_base::{NodeId, SmallMap, SmallSet};
use zmesh_transport::keys::{PublicKey, Role};

use super::change::{Change, Rejected};
use super::definition::{Account, Definition, has_expired};
use super::ledger::{CredentialLedger, StoredPolicy, millis, time_of};
use super::token::TokenHash;

/// How long the nodes' copies name a revoked token, so that a member can repeat the revocation in
/// a store that was recovered without it.
const TOKEN_ANNOUNCED: Duration = Duration::from_secs(7 * 24 * 3_600);
/// The same for a temporary key, so that the nodes that have dialed it hang up.
const SESSION_ANNOUNCED: Duration = Duration::from_secs(3_600);

impl StoredPolicy {
    /// Whether it has a token, or the revocation of one, that has expired.
    pub fn has_expired_tokens(&self, now: SystemTime) -> bool {
        let tokens = tokens(&self.definition);
        tokens.values().chain(self.ledger.revoked.values()).any(|until| *until <= millis(now))
    }

    /// Removes the credentials that are revoked, or whose identity is, and the tokens that had expired
    /// at `horizon`.
    pub(super) fn withdraw(&mut self, now: SystemTime, horizon: SystemTime) {
        let Self { definition, ledger } = self;
        let Definition { identities, revoked_keys, join_tokens, .. } = definition;
        let is_due =
            |key: &PublicKey| ledger.retiring.get(&key.into()).is_some_and(|at| *at <= millis(now));
        for account in identities.values_mut() {
            let is_revoked = account.role == Role::Revoked;
            revoked_keys.extend(account.keys.iter().filter(|key| is_revoked || is_due(key)));
            account.keys.retain(|key| !is_revoked && !is_due(key));
            account.temporary_keys.retain(|key| account.keys.contains(key));
            account.tokens.retain(|hash, token| {
                let is_kept = |key| {
                    !revoked_keys.contains(&key)
                        && ledger.keeps(&key, &mut token.until, now, horizon)
                };
                !is_revoked && as_key(hash).is_none_or(is_kept)
            });
        }
        join_tokens.retain_mut(|token| {
            let mut names = token.name.iter().cloned().chain([token.program().0]);
            !names.any(|name| identities.get(&name).is_some_and(|it| it.role == Role::Revoked))
                && !token.guest.iter().chain([&token.key]).any(|key| revoked_keys.contains(key))
                && ledger.keeps(&token.key, &mut token.until, now, horizon)
        });
    }

    /// Records what has been revoked since `before`, and forgets the tokens that had expired at
    /// `horizon`.
    pub(super) fn record_revocations(
        &mut self,
        before: &Definition,
        now: SystemTime,
        horizon: SystemTime,
    ) {
        let Self { definition, ledger } = self;
        let present = tokens(definition);
        let now_ms = millis(now);
        for (key, until) in tokens(before) {
            if !present.contains_key(&key) && until > millis(horizon) {
                ledger.revoked.entry((&key).into()).or_insert(until);
                ledger.announced.insert(key, until.min(millis(now + TOKEN_ANNOUNCED)));
                definition.revoked_keys.insert(key);
            }
        }
        // A key that leaves during its overlap would otherwise be missed when that ends.
        let retiring = |it: &Definition| {
            let keys = it.identities.values().flat_map(Account::lasting_keys);
            SmallSet::from_iter(keys.filter(|key| ledger.retiring.contains_key(&key.into())))
        };
        let remaining = retiring(definition);
        definition.revoked_keys.extend(retiring(before).difference(&remaining));
        let sessions = before.identities.values().flat_map(|it| &it.temporary_keys);
        let revoked = sessions.filter(|key| definition.revoked_keys.contains(*key));
        ledger.announced.extend(revoked.map(|key| (*key, millis(now + SESSION_ANNOUNCED))));
        definition
            .revoked_keys
            .retain(|key| ledger.announced.get(key).is_none_or(|until| *until > now_ms));
        ledger.announced.retain(|_, until| *until > now_ms);
        ledger.revoked.retain(|_, until| *until > millis(horizon));
        ledger.retiring.retain(|_, at| *at > now_ms);
    }

    /// Rejects a change that adds a revoked token.
    pub(super) fn refuse_revoked(&self, change: &Change) -> Result<(), Rejected> {
        let key = if let Change::AddJoinToken(token) = change {
            Some(token.key)
        } else if let Change::AddToken(_, hash, _) = change {
            as_key(hash)
        } else {
            None
        };
        if key.is_some_and(|key| self.ledger.revoked.contains_key(&(&key).into())) {
            return Err(Rejected::Invalid("the token is revoked; generate a new one".to_owned()));
        }
        Ok(())
    }

    /// Schedules the revocation of an identity's present credentials.
    pub(super) fn retire(
        &mut self,
        name: &NodeId,
        at: u64,
        joins: bool,
        now: SystemTime,
    ) -> Result<(), Rejected> {
        let Self { definition, ledger } = self;
        let join_tokens = definition.join_tokens.iter().filter(|it| it.is_for(name));
        let mut tokens = Vec::from_iter(join_tokens.map(|it| (it.key, it.until)));
        let mut keys = Vec::new();
        match definition.identities.get_mut(name) {
            Some(account) if account.role_at(now) == Role::Revoked => {
                return Err(Rejected::Invalid(format!("{name} is revoked or has expired")));
            }
            Some(account) => {
                // A join token that the account has not accepted so far gets no overlap.
                let dormant = tokens.iter().filter(|_| !account.is_open_to(account.role, now));
                ledger.retiring.extend(dormant.map(|(key, _)| (key.into(), millis(now))));
                account.joined |= joins;
                keys.extend(&account.keys);
                let bearers = account.tokens.iter();
                tokens.extend(bearers.filter_map(|(hash, it)| Some((as_key(hash)?, it.until))));
            }
            None if tokens.is_empty() => {
                return Err(Rejected::NotFound(format!("identity {name}")));
            }
            None => {}
        }
        for (key, until) in tokens {
            ledger.revoked.entry((&key).into()).or_insert_with(|| until.map_or(u64::MAX, millis));
            keys.push(key);
        }
        for key in keys {
            let planned = ledger.retiring.entry((&key).into()).or_insert(at);
            *planned = at.min(*planned);
        }
        Ok(())
    }
}

impl CredentialLedger {
    /// Whether a key or a join token was replaced, and works until its overlap ends.
    pub fn is_retiring(&self, key: &PublicKey) -> bool {
        self.retiring.contains_key(&key.into())
    }

    /// Like [`is_retiring`](Self::is_retiring), for a bearer token.
    pub fn is_retiring_bearer(&self, hash: &TokenHash) -> bool {
        as_key(hash).is_some_and(|key| self.is_retiring(&key))
    }

    /// Whether a token stays in the policy. One that is being replaced expires with the overlap.
    fn keeps(
        &self,
        key: &PublicKey,
        until: &mut Option<SystemTime>,
        now: SystemTime,
        horizon: SystemTime,
    ) -> bool {
        match self.retiring.get(&key.into()).map(|at| time_of(*at)) {
            Some(at) if at <= now => return false,
            Some(at) => *until = Some(until.map_or(at, |until| until.min(at))),
            None if self.revoked.contains_key(&key.into()) => return false,
            None => {}
        }
        !has_expired(*until, horizon)
    }

    /// Adds the revocations of `other`. Where only one of the two has an overlap left, it ends.
    pub(super) fn inherit(&mut self, other: &Self) {
        let has_ended = |ledger: &Self, token: &_| {
            ledger.revoked.contains_key(token) && !ledger.retiring.contains_key(token)
        };
        let overlaps = Vec::from_iter(other.retiring.iter().filter(|(it, _)| !has_ended(self, it)));
        self.retiring.retain(|token, _| !has_ended(other, token));
        for (credential, at) in overlaps {
            let planned = self.retiring.entry(*credential).or_insert(*at);
            *planned = *at.min(planned);
        }
        for (token, until) in &other.revoked {
            let known = self.revoked.entry(*token).or_default();
            *known = *until.max(known);
        }
        self.announced.extend(&other.announced);
    }
}

/// The credentials of `next` that `earlier` has revoked, as keys to revoke again.
pub fn revived(earlier: &Definition, next: &Definition) -> Vec<PublicKey> {
    let keys = next.identities.values().flat_map(|it| it.keys.iter().copied());
    keys.chain(tokens(next).into_keys()).filter(|key| earlier.revoked_keys.contains(key)).collect()
}

/// The join tokens and the bearer tokens, each with its expiry.
pub(super) fn tokens(definition: &Definition) -> SmallMap<PublicKey, u64> {
    let bearers = definition.identities.values().flat_map(|it| &it.tokens);
    let bearers = bearers.filter_map(|(hash, token)| Some((as_key(hash)?, token.until)));
    let all = bearers.chain(definition.join_tokens.iter().map(|it| (it.key, it.until)));
    all.map(|(key, until)| (key, until.map_or(u64::MAX, millis))).collect()
}

/// A hash has the size of a key, so one list serves for both.
fn as_key(hash: &TokenHash) -> Option<PublicKey> {
    PublicKey::from_bytes(hash.as_bytes()).ok()
}
