//! How the store changes its policy from feature level 5 on.
//!
//! A [`Change`] has its [plain effect](Definition::changed), and then [`revocation`](super::revocation)
//! makes final whatever it has taken away. The keys of running programs are sessions: they neither
//! raise the revision, nor come or go with a copy of the policy.
//!
//! Pure and deterministic: the store's state machine applies these.

use std::collections::BTreeSet;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use zmesh_base::feature::{Feature, LEVEL_MAX};
use zmesh_base::{NodeId, SmallSet};
use zmesh_transport::keys::{PublicKey, Role};

use super::change::{Change, Redemption, Rejected, SessionLimit};
use super::definition::{Account, Definition};
use super::ledger::{
    ClusterKey, CredentialId, CredentialLedger, StoredPolicy, key_holders, millis,
};

/// Changes of a [`StoredPolicy`], which apply entirely or not at all.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Amendment {
    /// The author, for the audit topic.
    pub by: String,
    /// These apply first.
    pub steps: Vec<LedgerStep>,
    /// The edits of the definition.
    pub changes: Vec<Change>,
    /// The identities that may be [locked out](super::lockout).
    pub forced: BTreeSet<NodeId>,
}

/// One edit of a [`CredentialLedger`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum LedgerStep {
    /// Adds a key of the cluster, or holders and tokens to it.
    AddClusterKey(ClusterKey),
    /// Removes temporary keys.
    EndSessions(BTreeSet<PublicKey>),
    /// Adds holders and tokens to a key of the cluster, unless that is gone.
    ExtendClusterKey(ClusterKey),
    /// Adds the revocations of another cluster, and the origins of its keys.
    Inherit(Box<CredentialLedger>),
    /// Records that these keys derive from a cluster secret.
    MarkDerived(BTreeSet<PublicKey>),
    /// Revokes the present credentials of an identity after an overlap.
    Retire {
        /// The identity.
        name: NodeId,
        /// In milliseconds, by the store's clock.
        overlap: u64,
        /// Whether a join token replaces them.
        joins: bool,
    },
}

impl StoredPolicy {
    /// Returns the policy after an amendment, at the highest feature level.
    ///
    /// # Errors
    ///
    /// [`Rejected`]: a part of it is not possible.
    pub fn amended(&self, amendment: &Amendment, now: SystemTime) -> Result<Self, Rejected> {
        self.amended_keeping(amendment, now, now, LEVEL_MAX)
    }

    /// Like [`amended`](Self::amended), at a feature level. It keeps the tokens that have expired after
    /// `horizon`, since the clocks may be wrong. A policy that is half full keeps none.
    ///
    /// # Errors
    ///
    /// As `amended`.
    pub fn amended_keeping(
        &self,
        amendment: &Amendment,
        now: SystemTime,
        horizon: SystemTime,
        level: u32,
    ) -> Result<Self, Rejected> {
        let traces = Feature::RevokedAdmissions.is_enabled_at(level);
        let Amendment { steps, changes, .. } = amendment;
        let before = &self.definition;
        let keeps = horizon < now && !(self.has_expired_tokens(now) && self.is_crowded());
        let horizon = if keeps { horizon } else { now };
        let mut next = self.clone();
        next.withdraw(now, horizon);
        steps.iter().try_for_each(|step| next.take(step, now, traces))?;
        for change in changes {
            if traces {
                next.trace(change);
            }
            next.apply(change, now, horizon)?;
        }
        keep_tokens_open(before, &mut next.definition, now);
        next.withdraw(now, horizon);
        if traces {
            next.revoke_orphans(before, now);
        }
        next.record_revocations(before, now, horizon);
        next.prune();
        let Self { definition, ledger } = &mut next;
        if definition != before {
            if amendment.is_edit() || !definition.revoked_keys.is_subset(&before.revoked_keys) {
                definition.revision = before.revision.saturating_add(1);
            } else {
                ledger.session_changes += 1;
            }
            definition.check(changes)?;
        }
        Ok(if next.definition.revision == 0 { Self::default() } else { next })
    }

    fn take(&mut self, step: &LedgerStep, now: SystemTime, traces: bool) -> Result<(), Rejected> {
        let keys = &mut self.ledger.cluster_keys;
        match step {
            LedgerStep::AddClusterKey(key) if keys.iter().all(|it| it.public != key.public) => {
                keys.push(key.clone());
            }
            LedgerStep::AddClusterKey(key) | LedgerStep::ExtendClusterKey(key) => {
                for known in keys.iter_mut().filter(|it| it.public == key.public) {
                    known.sealed.extend(&key.sealed);
                    known.tokens.extend(&key.tokens);
                }
            }
            LedgerStep::EndSessions(ended) => {
                for account in self.definition.identities.values_mut() {
                    account.end_sessions(|key| ended.contains(key));
                }
            }
            LedgerStep::Inherit(other) => {
                self.ledger.inherit(other);
                self.ledger.origins.extend(other.origins.iter().filter(|_| traces));
            }
            LedgerStep::MarkDerived(keys) => self.ledger.derived.extend(keys),
            LedgerStep::Retire { name, overlap, joins } => {
                self.retire(name, millis(now).saturating_add(*overlap), *joins, now)?;
            }
        }
        Ok(())
    }

    fn apply(
        &mut self,
        change: &Change,
        now: SystemTime,
        horizon: SystemTime,
    ) -> Result<(), Rejected> {
        self.refuse_revoked(change)?;
        let Self { definition, ledger } = self;
        if let Change::Replace(other) = change {
            *definition = replaced(definition, other);
            return Ok(());
        }
        if let Change::AddIdentity(name, account) = change {
            // The caller has read the account earlier, and its sessions may have ended since.
            let mut account = account.clone();
            account.end_sessions(|_| true);
            let change = Change::AddIdentity(name.clone(), account);
            return definition.apply(&change, now, SessionLimit::Size);
        }
        // A name has only one derived key, so revoking that would ban the name.
        let removed = if let Change::RemoveIdentity(name) = change { Some(name) } else { None };
        for account in removed.and_then(|name| definition.identities.get_mut(name)).into_iter() {
            account.keys.retain(|key| !ledger.derived.contains(key));
        }
        definition.apply(change, now, SessionLimit::Size)?;
        if let Change::Redeem(redemption) = change {
            self.record_admission(redemption);
        } else if let Change::AddJoinToken(token) = change {
            let name = token.name.as_ref().filter(|_| token.discoverable);
            name.and_then(|it| definition.identities.get_mut(it)).into_iter().for_each(|it| {
                it.discoverable = true;
            });
        } else if let Change::RevokeIdentity(_) = change {
            self.withdraw(now, horizon);
        }
        Ok(())
    }

    fn record_admission(&mut self, Redemption { token, name, key, temporary, .. }: &Redemption) {
        let Self { definition, ledger } = self;
        if definition.join_tokens.iter().any(|it| it.key == *token && it.discoverable)
            && let Some(account) = definition.identities.get_mut(name)
        {
            account.discoverable = true;
        }
        if *temporary {
            ledger.origins.insert(*key, token.into());
        }
        if let Some(at) = ledger.retiring.get(&token.into()).copied() {
            ledger.retiring.entry(key.into()).or_insert(at);
        }
    }

    /// Drops what the ledger has about credentials that are gone.
    fn prune(&mut self) {
        let Self { definition, ledger } = self;
        let accounts = definition.identities.values();
        let keys = SmallSet::from_iter(accounts.flat_map(|it| &it.keys));
        let token_keys = SmallSet::from_iter(definition.join_tokens.iter().map(|it| &it.key));
        let is_token = |key: PublicKey, origin: &CredentialId| {
            token_keys.contains(&key) && *origin == CredentialId::from(&key)
        };
        ledger.origins.retain(|key, origin| keys.contains(key) || is_token(*key, origin));
        ledger.derived.retain(|key| keys.contains(key));
        let tokens = definition.join_tokens.iter().map(|it| CredentialId::from(&it.key));
        let tokens = SmallSet::from_iter(tokens);
        let holders = key_holders(definition);
        for key in &mut ledger.cluster_keys {
            key.is_retired |= key.sealed.keys().any(|holder| !holders.contains(holder));
            key.sealed.retain(|holder, _| holders.contains(holder));
            key.tokens.retain(|token| tokens.contains(token));
        }
        ledger.cluster_keys.retain(|key| !key.sealed.is_empty());
        // The administrator's token has the oldest, and is no join token.
        let oldest = ledger.cluster_keys.first().map(|key| key.public);
        let is_needed = |key: &ClusterKey| {
            !key.is_retired || !key.tokens.is_empty() || Some(key.public) == oldest
        };
        ledger.cluster_keys.retain(is_needed);
    }
}

impl Amendment {
    /// Whether it does more than admit programs and tidy up.
    pub fn is_edit(&self) -> bool {
        let is_start = |it: &Change| matches!(it, Change::Redeem(it) if it.temporary);
        let revokes = |it: &_| matches!(it, LedgerStep::Inherit(_) | LedgerStep::Retire { .. });
        !self.changes.iter().all(is_start) || self.steps.iter().any(revokes)
    }
}

/// Keeps the join tokens working whose identity has got its first credential from elsewhere.
fn keep_tokens_open(before: &Definition, next: &mut Definition, now: SystemTime) {
    for token in before.join_tokens.iter().filter(|it| it.role != Role::Peer) {
        let (name, role) = token.program();
        if before.identities.get(&name).is_none_or(|it| it.is_open_to(role, now))
            && let Some(account) = next.identities.get_mut(&name)
            && account.role == role
            && !account.is_open_to(role, now)
            && next.join_tokens.iter().any(|it| it.key == token.key)
        {
            account.joined = true;
        }
    }
}

/// `other`, with the revocations, the used tokens and the sessions of `own`.
fn replaced(own: &Definition, other: &Definition) -> Definition {
    let mut next = Definition { revision: own.revision, ..other.without_sessions(|_| true) };
    next.revoked_keys.extend(&own.revoked_keys);
    for token in &mut next.join_tokens {
        let known = own.join_tokens.iter().find(|it| it.key == token.key);
        token.redeemed_by = known.and_then(|it| it.redeemed_by).or(token.redeemed_by);
    }
    for (name, own) in own.identities.iter().filter(|(_, it)| !it.temporary_keys.is_empty()) {
        if next.join_tokens.iter().any(|token| token.is_for(name)) {
            let new = Account { discoverable: own.discoverable, ..Account::new(own.role) };
            next.identities.entry(name.clone()).or_insert(new).joined = true;
        }
        if let Some(account) = next.identities.get_mut(name).filter(|it| it.role == own.role) {
            account.keys.extend(&own.temporary_keys);
            account.temporary_keys.clone_from(&own.temporary_keys);
        }
    }
    for account in next.identities.values_mut() {
        account.keys.retain(|key| !next.revoked_keys.contains(key));
    }
    next
}
