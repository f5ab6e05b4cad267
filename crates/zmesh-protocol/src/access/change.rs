//! The changes that administrators make to a policy.
//!
//! Pure and deterministic: the store's state machine applies these, so a change to their effect
//! needs a new feature level. Invariant: a list of changes applies entirely or not at all.

use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use zmesh_base::NodeId;
use zmesh_base::feature::Feature;
use zmesh_base::limit::POLICY_RESERVE_BYTES;
use zmesh_transport::keys::{PublicKey, Role};

use super::definition::{Account, Definition, JoinToken, POLICY_BYTES_MAX, Token, has_expired};
use super::quota::Quota;
use super::rule::Rule;
use super::text;
use super::token::TokenHash;

/// How many temporary keys an identity keeps under [`SessionLimit::Count`].
const TEMPORARY_KEYS_MAX: usize = 256;
/// How many keys join tokens can give one identity.
const KEYS_MAX: usize = zmesh_base::limit::IDENTITY_KEYS;

/// What limits the temporary keys.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum SessionLimit {
    /// At feature level 4, a new key displaces the oldest.
    Count,
    /// Only the size of the policy does, because unused keys expire.
    Size,
}

/// One edit of a [`Definition`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
#[non_exhaustive]
pub enum Change {
    /// Adds an identity. One that exists keeps its keys and tokens, and gets everything else from
    /// the account.
    AddIdentity(NodeId, Account),
    /// Adds a join token, or replaces its properties.
    AddJoinToken(JoinToken),
    /// Adds a bearer token to an identity.
    AddToken(NodeId, TokenHash, Token),
    /// Adds an identity with one key, unless the policy knows the name or the key.
    Enroll {
        /// The name.
        name: NodeId,
        /// The role.
        #[serde(deserialize_with = "text::role")]
        role: Role,
        /// The key.
        #[serde(deserialize_with = "text::key")]
        key: PublicKey,
    },
    /// Turns enforcement on or off.
    Enforce(bool),
    /// Rejects all changes of the list unless the policy has this revision.
    Expect(u64),
    /// Adds a rule.
    Grant(Rule),
    /// Uses a join token to add an identity. Repeating it changes nothing, and succeeds.
    Redeem(Redemption),
    /// Revokes the credentials of an identity, and frees its name. Its rules remain.
    RemoveIdentity(NodeId),
    /// Replaces everything but the revision. From feature level 5 on, it undoes no revocation, leaves
    /// the temporary keys as they are, and revokes the tokens that it lacks.
    Replace(Definition),
    /// Ends the join token with this key. The keys that it has admitted stay valid.
    RetireJoinToken(#[serde(deserialize_with = "text::key")] PublicKey),
    /// Revokes an identity with its keys and tokens. No join token can claim its name.
    RevokeIdentity(NodeId),
    /// Revokes the join token with this key, and the keys that it has admitted, except those of peers.
    /// `Access::change` needs feature level 8 for it.
    RevokeJoinToken(#[serde(deserialize_with = "text::key")] PublicKey),
    /// Revokes a key, whether or not an identity has it.
    RevokeKey(#[serde(deserialize_with = "text::key")] PublicKey),
    /// Revokes the bearer token with this [id](TokenHash::id).
    RevokeToken(String),
    /// Sets or removes the quota of a scope.
    SetQuota(Quota),
    /// Removes a rule.
    Withdraw(Rule),
}

/// The use of a join token.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Redemption {
    /// The token's key, which the newcomer has proved to own.
    #[serde(deserialize_with = "text::key")]
    pub token: PublicKey,
    /// The name of the identity.
    pub name: NodeId,
    /// Its role, which is at most that of the token.
    #[serde(deserialize_with = "text::role")]
    pub role: Role,
    /// The newcomer's own key.
    #[serde(deserialize_with = "text::key")]
    pub key: PublicKey,
    /// Whether the key is [temporary](Account::temporary_keys).
    pub temporary: bool,
}

/// Why a list of changes was rejected. Nothing has changed.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Rejected {
    /// The policy does not have the expected revision, but this one.
    #[error("the policy has changed meanwhile, and is at revision {0}; read it again")]
    Conflict(u64),
    /// The result would be inconsistent.
    #[error("{0}")]
    Invalid(String),
    /// The name belongs to another identity, or the join token is for another name.
    #[error("the name {0} is taken, or the join token is for another name")]
    Name(NodeId),
    /// There is no such identity, token or rule.
    #[error("the policy has no {0}")]
    NotFound(String),
    /// The join token has expired.
    #[error("the join token has expired; ask for a new one")]
    TokenExpired,
    /// The join token is unknown or revoked.
    #[error("the join token is unknown or revoked; ask for a new one")]
    TokenUnknown,
    /// The single-use join token has been used.
    #[error("the join token has already been used; ask for a new one")]
    TokenUsed,
    /// The policy would exceed [`POLICY_BYTES_MAX`].
    #[error("the policy is limited to {POLICY_BYTES_MAX} bytes; remove identities or rules")]
    TooLarge,
}

impl Definition {
    /// Returns the definition after `changes`. It has the next revision, unless nothing changed.
    ///
    /// From feature level 5 on, the store also keeps revoked credentials out of the result.
    ///
    /// # Errors
    ///
    /// [`Rejected`]: one of the changes is not possible.
    pub fn changed(&self, changes: &[Change], now: SystemTime) -> Result<Self, Rejected> {
        let mut next = self.clone();
        changes.iter().try_for_each(|change| next.apply(change, now, SessionLimit::Count))?;
        if next == *self {
            return Ok(next);
        }
        next.revision = self.revision.saturating_add(1);
        next.join_tokens.retain(|token| !token.has_expired(now));
        for account in next.identities.values_mut() {
            account.temporary_keys.retain(|key| account.keys.contains(key));
            account.tokens.retain(|_, token| !has_expired(token.until, now));
        }
        next.check(changes).map(|()| next)
    }

    /// Checks the result of `changes`.
    pub(super) fn check(&self, changes: &[Change]) -> Result<(), Rejected> {
        self.validate().map_err(|invalid| Rejected::Invalid(invalid.0))?;
        let reserve =
            if changes.iter().all(Change::may_use_reserve) { 0 } else { POLICY_RESERVE_BYTES };
        if self.encode().len() + reserve > POLICY_BYTES_MAX {
            Err(Rejected::TooLarge)
        } else {
            Ok(())
        }
    }

    pub(super) fn apply(
        &mut self,
        change: &Change,
        now: SystemTime,
        limit: SessionLimit,
    ) -> Result<(), Rejected> {
        match change {
            Change::AddIdentity(name, account) => self.add_identity(name, account.clone()),
            Change::AddJoinToken(token) => self.add_join_token(token, now)?,
            Change::AddToken(name, hash, token) => self.add_token(name, *hash, *token, now)?,
            Change::Enforce(enforced) => self.enforced = *enforced,
            Change::Enroll { name, role, key } => {
                if !self.identities.contains_key(name) && !self.knows(key) {
                    self.add_identity(name, Account { keys: [*key].into(), ..Account::new(*role) });
                }
            }
            Change::Expect(revision) if *revision == self.revision => {}
            Change::Expect(_) => return Err(Rejected::Conflict(self.revision)),
            Change::Grant(rule) => {
                self.rules.insert(rule.clone());
            }
            Change::Redeem(redemption) => self.redeem(redemption, now, limit)?,
            Change::RemoveIdentity(name) => {
                self.revoke(name)?;
                self.identities.remove(name);
                self.join_tokens.retain(|token| !token.is_for(name));
            }
            Change::Replace(other) => *self = Self { revision: self.revision, ..other.clone() },
            Change::RevokeIdentity(name) => self.revoke(name)?,
            Change::RetireJoinToken(key) | Change::RevokeJoinToken(key) => {
                let at = self.join_token(key).ok_or(Rejected::TokenUnknown)?;
                self.join_tokens.remove(at);
            }
            Change::RevokeKey(key) => {
                self.identities.values_mut().for_each(|it| it.keys.retain(|other| other != key));
                self.revoked_keys.insert(*key);
            }
            Change::RevokeToken(id) => self.revoke_token(id)?,
            Change::SetQuota(quota) => {
                self.quotas.retain(|other| other.scope != quota.scope);
                if quota.bytes.is_some() || quota.rate.is_some() {
                    self.quotas.push(quota.clone());
                }
                self.quotas.sort_by(|a, b| a.scope.cmp(&b.scope));
            }
            Change::Withdraw(rule) => {
                if !self.rules.remove(rule) {
                    return Err(Rejected::NotFound(format!("rule `{rule}`")));
                }
            }
        }
        Ok(())
    }

    fn account(&mut self, name: &NodeId) -> Result<&mut Account, Rejected> {
        self.identities.get_mut(name).ok_or_else(|| Rejected::NotFound(format!("identity {name}")))
    }

    fn revoke(&mut self, name: &NodeId) -> Result<(), Rejected> {
        // Until it admits a key, an identity exists only as the name on its join token.
        if !self.join_tokens.iter().any(|token| token.is_for(name)) {
            self.account(name)?;
        }
        let before = self.identities.insert(name.clone(), Account::new(Role::Revoked));
        self.revoked_keys.extend(before.into_iter().flat_map(|account| account.keys));
        Ok(())
    }

    fn add_identity(&mut self, name: &NodeId, mut account: Account) {
        if let Some(before) = self.identities.remove(name) {
            account.keys.extend(before.keys);
            account.temporary_keys = before.temporary_keys;
            account.joined = before.joined;
            account.tokens.extend(before.tokens);
        }
        self.identities.insert(name.clone(), account);
    }

    /// A join token that admits programs under this name keeps doing so.
    fn add_token(
        &mut self,
        name: &NodeId,
        hash: TokenHash,
        token: Token,
        now: SystemTime,
    ) -> Result<(), Rejected> {
        let before = self.identities.get(name);
        let joining = self.join_tokens.iter().find(|it| {
            let (program, role) = it.program();
            program == *name && before.is_none_or(|account| account.is_open_to(role, now))
        });
        if let Some(joining) = joining {
            let new =
                Account { discoverable: joining.discoverable, ..Account::new(joining.program().1) };
            self.identities.entry(name.clone()).or_insert(new).joined = true;
        }
        let account = self.account(name)?;
        if account.role_at(now) == Role::Revoked {
            return Err(Rejected::Invalid(format!("{name} is revoked or has expired")));
        }
        account.tokens.insert(hash, token);
        Ok(())
    }

    fn revoke_token(&mut self, id: &str) -> Result<(), Rejected> {
        let has_it = |it: &&mut Account| it.tokens.keys().any(|hash| hash.id() == id);
        let owner = self.identities.values_mut().find(has_it);
        let owner = owner.ok_or_else(|| Rejected::NotFound(format!("token {id:?}")))?;
        owner.tokens.retain(|hash, _| hash.id() != id);
        Ok(())
    }

    fn add_join_token(&mut self, token: &JoinToken, now: SystemTime) -> Result<(), Rejected> {
        if let Some(name) = &token.name
            && self.identities.get(name).is_some_and(|it| !it.is_open_to(token.role, now))
        {
            return Err(Rejected::Name(name.clone()));
        }
        match self.join_token(&token.key) {
            Some(at) => self.join_tokens[at] = token.clone(),
            None => self.join_tokens.push(token.clone()),
        }
        Ok(())
    }

    fn redeem(
        &mut self,
        redemption: &Redemption,
        now: SystemTime,
        limit: SessionLimit,
    ) -> Result<(), Rejected> {
        let Redemption { token, name, role, key, temporary } = redemption;
        let before = self.identities.get(name);
        if before.is_some_and(|it| it.keys.contains(key) && it.role_at(now) != Role::Revoked) {
            return Ok(());
        }
        let at = self.join_token(token).ok_or(Rejected::TokenUnknown)?;
        let token = &self.join_tokens[at];
        if token.has_expired(now) {
            return Err(Rejected::TokenExpired);
        }
        if token.redeemed_by.is_some_and(|user| user != *key) {
            return Err(Rejected::TokenUsed);
        }
        if self.knows(key) {
            return Err(Rejected::Invalid(format!(
                "the key {key} is revoked, or has another owner"
            )));
        }
        if *role > token.role || *role == Role::Revoked {
            return Err(Rejected::Invalid(format!("the join token is not for the role {role}")));
        }
        let is_its_name = if *role == Role::Peer {
            token.name.as_ref().is_none_or(|only| only == name)
        } else {
            token.program() == (name.clone(), *role)
        };
        if !is_its_name || !before.is_none_or(|it| it.is_open_to(*role, now)) {
            return Err(Rejected::Name(name.clone()));
        }
        let is_full = |account: &Account| match limit {
            SessionLimit::Count => account.keys.len() >= KEYS_MAX,
            SessionLimit::Size => !temporary && account.lasting_keys().count() >= KEYS_MAX,
        };
        if before.is_some_and(is_full) {
            return Err(Rejected::Invalid(format!("{name} has {KEYS_MAX} keys; revoke some")));
        }
        let new = Account { discoverable: token.discoverable, ..Account::new(*role) };
        let redeemed_by = token.single_use.then_some(*key);
        self.join_tokens[at].redeemed_by = redeemed_by;
        let account = self.identities.entry(name.clone()).or_insert(new);
        account.joined = true;
        account.keys.insert(*key);
        account.temporary_keys.extend(temporary.then_some(*key));
        if limit == SessionLimit::Count && account.temporary_keys.len() > TEMPORARY_KEYS_MAX {
            account.keys.remove(&account.temporary_keys.remove(0));
        }
        Ok(())
    }

    fn join_token(&self, key: &PublicKey) -> Option<usize> {
        self.join_tokens.iter().position(|token| token.key == *key)
    }

    /// Whether a key is revoked, or belongs to an identity or a join token.
    pub(super) fn knows(&self, key: &PublicKey) -> bool {
        self.revoked_keys.contains(key)
            || self.identities.values().any(|account| account.keys.contains(key))
            || self.join_tokens.iter().any(|token| token.key == *key || token.guest == Some(*key))
    }
}

impl Change {
    /// Whether the members of a store can decode it at this feature level.
    pub const fn is_known_at(&self, level: u32) -> bool {
        !matches!(self, Self::RetireJoinToken(_)) || Feature::RevokedAdmissions.is_enabled_at(level)
    }

    const fn may_use_reserve(&self) -> bool {
        !matches!(
            self,
            Self::AddIdentity(..)
                | Self::AddJoinToken(..)
                | Self::AddToken(..)
                | Self::Grant(_)
                | Self::Enroll { .. }
                | Self::Redeem(_)
        )
    }
}
