//! Shell: Applies the access policy of a dump, or of the source of a mirror.
//!
//! Invariant: a credential that either cluster has revoked stays revoked, except the keys of this
//! cluster's own peers and administrators.

use std::collections::BTreeSet;

use serde::Serialize;
use zmesh_node::__private::{amend_policy, stored_policy};
use zmesh_node::access::{self, Access, Change, Definition, Rejected};
use zmesh_protocol::access::amendment::LedgerStep;
use zmesh_protocol::access::ledger::{ClusterKey, CredentialLedger, StoredPolicy, key_holders};
use zmesh_transport::keys::{KeyPair, Role};

use crate::id::NodeId;

/// How often a restore is repeated because somebody else has changed the policy meanwhile.
const CONFLICTS_MAX: usize = 8;

/// Which credentials of a dump a restore makes valid.
#[derive(Clone, Debug, Default)]
pub(crate) enum RestoredCredentials {
    None,
    /// Join tokens are omitted, because their holders could not distinguish the new members from
    /// impostors.
    #[default]
    KeysAndBearerTokens,
    /// Also the join tokens of services, given the keys of a former administrator or member.
    WithJoinTokens(KeyPair),
}

/// The credentials of one identity that a restore has made valid again.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct RevivedCredentials {
    /// The identity.
    pub identity: NodeId,
    /// Its role.
    pub role: Role,
    /// The number of keys.
    pub keys: usize,
    /// The number of bearer tokens.
    pub bearer_tokens: usize,
    /// The number of join tokens.
    pub join_tokens: usize,
}

/// Adds the policy of a dump to that of the cluster, and returns the credentials that it has added.
/// A merge leaves a policy that has rules or limits clients unchanged, and returns `None`, because
/// the dump would bring back rights that were withdrawn since.
pub(crate) async fn restore(
    access: &Access,
    backup: StoredPolicy,
    credentials: &RestoredCredentials,
    is_merge: bool,
) -> Result<Option<Vec<RevivedCredentials>>, access::Error> {
    let StoredPolicy { definition: mut backup, ledger } = backup.portable();
    let join_tokens = backup.join_tokens.iter().filter(|it| it.role != Role::Peer).count();
    let cluster_keys = credentials.select(&mut backup, &ledger)?;
    // A merge restores no join tokens, because this cluster may have revoked their identities
    // without ever having had the tokens.
    backup.join_tokens.retain(|_| !is_merge);
    let mut before = Definition::default();
    let merge = |own: &Definition| {
        let is_in_use = !own.rules.is_empty() || (own.enforced && has_clients(own));
        if is_merge && is_in_use {
            return Ok(None);
        }
        before.clone_from(own);
        let mut next = merged(own, &backup);
        if !is_merge && !is_in_use && has_unlimited_services(&backup) {
            next.enforced = false;
        }
        Ok(Some((next, sealed_for(own, &cluster_keys)?)))
    };
    if !rewrite(access, &ledger, merge).await? {
        return Ok(None);
    }
    let omitted = join_tokens - backup.join_tokens.len();
    if omitted > 0 {
        tracing::warn!(
            join_tokens = omitted,
            "identities are restored, but join tokens are not: issue new ones with `zmesh token create`"
        );
    }
    let after = access.read().await.unwrap_or_else(|_| merged(&before, &backup));
    if before.enforced && !after.enforced {
        tracing::warn!(
            "enforcement is now OFF, as in the dump, so that its services keep their access: grant \
             each its rights, and then run `zmesh access enforce on`"
        );
    } else if after.enforced && !backup.enforced && has_clients(&backup) {
        tracing::warn!(
            "this cluster enforces its policy, unlike that of the dump, so the restored clients may \
             do only what `zmesh access rules` lists"
        );
    }
    for identity in left_out(&backup, &after) {
        tracing::warn!(
            "credentials of {identity} are not restored, because they have expired or are revoked, or \
             this cluster has another identity of that name: see `zmesh access list`"
        );
    }
    Ok(Some(revived(&before, &after)))
}

/// Whether a policy has a client, or a join token for one.
fn has_clients(policy: &Definition) -> bool {
    policy.identities.values().any(|it| it.role == Role::Client)
        || policy.join_tokens.iter().any(|it| it.role == Role::Client)
}

/// Whether enforcement would lock out clients that a dump has the credentials of. The policy of a
/// cluster without keys does not count, because it never had the choice to limit its services.
fn has_unlimited_services(backup: &Definition) -> bool {
    let is_secure = backup.identities.values().any(|it| !it.keys.is_empty());
    let mut clients = backup.identities.values().filter(|it| it.role == Role::Client);
    let has_credentials = clients.any(|it| !it.keys.is_empty() || !it.tokens.is_empty())
        || backup.join_tokens.iter().any(|it| it.role == Role::Client);
    !backup.enforced && is_secure && has_credentials
}

/// The ledger steps that add another cluster's keys to this one, so that holders of that cluster's
/// join tokens recognize this cluster.
pub(crate) fn sealed_for(
    own: &Definition,
    cluster_keys: &[(KeyPair, ClusterKey)],
) -> Result<Vec<LedgerStep>, access::Error> {
    let seal = |(keys, tokens): &(KeyPair, ClusterKey)| {
        let sealed = ClusterKey::sealed_for(keys, key_holders(own));
        let ClusterKey { sealed, .. } =
            sealed.map_err(|it| access::Error::NoRandomness(it.to_string()))?;
        Ok(LedgerStep::AddClusterKey(ClusterKey { sealed, is_retired: true, ..tokens.clone() }))
    };
    cluster_keys.iter().map(seal).collect()
}

/// The identities that have lost a join token, or a client's key or bearer token. The members and
/// administrators of a new cluster are expected to have keys of their own.
fn left_out(backup: &Definition, after: &Definition) -> BTreeSet<NodeId> {
    let is_lost =
        |token: &&access::JoinToken| after.join_tokens.iter().all(|it| it.key != token.key);
    let programs = backup.join_tokens.iter().filter(is_lost).map(|token| token.program().0);
    let clients = backup.identities.iter().filter(|(name, old)| {
        let new = after.identities.get(*name);
        let has_key = |key| new.is_some_and(|it| it.keys.contains(key));
        let has_token = |hash| new.is_some_and(|it| it.tokens.contains_key(hash));
        old.role == Role::Client
            && !(old.keys.iter().all(has_key) && old.tokens.keys().all(has_token))
    });
    programs.chain(clients.map(|(name, _)| name.clone())).collect()
}

/// Replaces the policy of a cluster that has these `members` with that of its source.
pub(crate) async fn replace(
    access: &Access,
    source: &StoredPolicy,
    members: &[NodeId],
) -> Result<(), access::Error> {
    let take_over = |own: &Definition| {
        Ok(Some((taken_over(own.clone(), &source.definition, members), Vec::new())))
    };
    rewrite(access, &source.ledger, take_over).await.map(drop)
}

/// Replaces the policy with the result of `next`, and adds the revocations of `ledger`. Returns
/// false, and changes nothing, if `next` returns `None`.
pub(crate) async fn rewrite(
    access: &Access,
    ledger: &CredentialLedger,
    mut next: impl FnMut(&Definition) -> Result<Option<(Definition, Vec<LedgerStep>)>, access::Error>,
) -> Result<bool, access::Error> {
    let inherits = !ledger.is_empty();
    let mut conflicts = 0;
    loop {
        let own = stored_policy(access).await?.definition;
        let Some((next, mut steps)) = next(&own)? else { return Ok(false) };
        steps.extend(inherits.then(|| LedgerStep::Inherit(Box::new(ledger.clone()))));
        match amend_policy(access, steps, vec![Change::Expect(own.revision), Change::Replace(next)])
            .await
        {
            Err(access::Error::Rejected(Rejected::Conflict(_))) if conflicts < CONFLICTS_MAX => {
                conflicts += 1
            }
            changed => return changed.map(|_| true),
        }
    }
}

impl RestoredCredentials {
    /// Removes from `backup` the credentials that are not to be restored. Returns the cluster keys
    /// that the remaining join tokens need, each with its record in the ledger.
    pub(crate) fn select(
        &self,
        backup: &mut Definition,
        ledger: &CredentialLedger,
    ) -> Result<Vec<(KeyPair, ClusterKey)>, Rejected> {
        let mut opened = Vec::new();
        match self {
            Self::None => backup.identities.values_mut().for_each(|account| {
                account.keys.clear();
                account.tokens.clear();
            }),
            Self::KeysAndBearerTokens => {}
            Self::WithJoinTokens(holder) => {
                opened.extend(
                    ledger
                        .cluster_keys
                        .iter()
                        .filter_map(|it| Some((it.open(holder)?, it.clone()))),
                );
                if opened.is_empty() {
                    let reason = if ledger.cluster_keys.is_empty() {
                        "the dump has no key of its cluster, so its join tokens cannot be kept"
                    } else {
                        "to keep the join tokens, give the credential of an administrator of the old cluster"
                    };
                    return Err(Rejected::Invalid(reason.to_owned()));
                }
            }
        }
        backup.join_tokens.retain(|token| {
            token.role != Role::Peer
                && opened.iter().any(|(_, key)| key.tokens.contains(&(&token.key).into()))
        });
        Ok(opened)
    }
}

/// [`Definition::with_backup`], in which the backup's revocations also apply to this cluster's clients.
fn merged(own: &Definition, backup: &Definition) -> Definition {
    let mut next = own.with_backup(backup);
    for account in next.identities.values_mut().filter(|account| account.role == Role::Client) {
        next.revoked_keys.extend(account.keys.intersection(&backup.revoked_keys));
        account.keys.retain(|key| !backup.revoked_keys.contains(key));
    }
    next
}

fn revived(before: &Definition, after: &Definition) -> Vec<RevivedCredentials> {
    let is_new =
        |token: &&access::JoinToken| before.join_tokens.iter().all(|it| it.key != token.key);
    let programs =
        Vec::from_iter(after.join_tokens.iter().filter(is_new).map(access::JoinToken::program));
    let names =
        after.identities.iter().map(|(name, it)| (name.clone(), it.role)).chain(programs.clone());
    let count = |(identity, role): (NodeId, Role)| {
        let account =
            after.identities.get(&identity).filter(|_| !before.identities.contains_key(&identity));
        let keys = account.map_or(0, |it| it.keys.len() - it.temporary_keys.len());
        let bearer_tokens = account.map_or(0, |it| it.tokens.len());
        let join_tokens = programs.iter().filter(|it| (&it.0, it.1) == (&identity, role)).count();
        let revived = RevivedCredentials { identity, role, keys, bearer_tokens, join_tokens };
        (keys + bearer_tokens + join_tokens > 0).then_some(revived)
    };
    BTreeSet::from_iter(names).into_iter().filter_map(count).collect()
}

/// The policy that replaces `own`: the source's, so that its revocations hold. The cluster must
/// continue to work, so it keeps its members, and those keys of its peers and administrators that
/// the source has not revoked.
fn taken_over(own: Definition, source: &Definition, members: &[NodeId]) -> Definition {
    let mut next = source.clone();
    next.revision = own.revision;
    let has_key =
        |policy: &Definition, key: &_| policy.identities.values().any(|it| it.keys.contains(key));
    for (name, mut account) in own.identities {
        if members.contains(&name) {
            next.revoked_keys.retain(|key| !account.keys.contains(key));
            next.identities.insert(name, account);
        } else if matches!(account.role, Role::Admin | Role::Peer) {
            account.keys.retain(|key| !source.revoked_keys.contains(key) && !has_key(&next, key));
            account.temporary_keys.retain(|key| account.keys.contains(key));
            match next.identities.get_mut(&name) {
                Some(known) if known.role == account.role => known.keys.extend(account.keys),
                None if !account.keys.is_empty() => drop(next.identities.insert(name, account)),
                Some(_) | None => {}
            }
        }
    }
    let revoked = Vec::from_iter(own.revoked_keys.into_iter().filter(|key| !has_key(&next, key)));
    next.revoked_keys.extend(revoked);
    let is_admitted =
        |name: &NodeId| next.identities.get(name).is_some_and(|it| it.role != Role::Revoked);
    next.join_tokens = Vec::from_iter(
        own.join_tokens.into_iter().filter(|it| it.name.as_ref().is_none_or(is_admitted)),
    );
    next
}
