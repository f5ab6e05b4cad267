//! Shell: Gives a standby the access policy of its source, ahead of the data that it protects.
//!
//! The rules are the source's. Each cluster has its own members and administrators, so the
//! credentials are the union of both clusters'. A credential ends if either cluster revokes it, or
//! if it was copied from the source and the source has dropped it since. A credential that the
//! source never had stays valid.
//!
//! The mirror's own two credentials are exceptions. The source cannot revoke the one with which the
//! mirror reaches the standby. The one with which it reaches the source is not copied: revoking it
//! disconnects the mirror, so the revocation would never reach the standby. The token that a
//! rotation gives to the same identity is not copied either.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use zmesh_base::ErrorCode;
use zmesh_mesh::Mesh;
use zmesh_node::__private::stored_policy;
use zmesh_node::access::{Access, Change, Definition, Error as AccessError, JoinToken, Rejected};
use zmesh_node::internals::*;
use zmesh_protocol::access::ledger::{CredentialId, CredentialLedger, StoredPolicy};
use zmesh_transport::keys::{PublicKey, Role};

use crate::id::NodeId;
use crate::kv;
use crate::mirror::{MirrorError, OPERATION_TIMEOUT};
use crate::policy_copy::{self, RestoredCredentials};
use crate::replica::Admin;

/// The identities that the source had when its policy was last applied, each with its keys.
#[derive(Debug, Default, Deserialize, Serialize)]
struct AdoptedKeys(BTreeMap<NodeId, BTreeSet<CredentialId>>);

/// The JSON in the memo of a standby's store.
#[derive(Debug, Default, Deserialize, Serialize)]
struct PolicyMemo {
    /// The revision of the source's policy that was applied last.
    revision: u64,
    adopted: AdoptedKeys,
    /// The policy from before a replacement, for an undo.
    replaced: Option<Definition>,
}

/// Copies the policy from a source to its standby.
pub(super) struct StandbyPolicy<'a> {
    source: &'a Mesh,
    target: &'a Mesh,
    credentials: &'a RestoredCredentials,
    /// The key or join token with which the mirror has entered the source, the name of its identity
    /// there, and its credential for the target.
    at_source: Option<CredentialId>,
    name_at_source: Option<NodeId>,
    at_target: Option<CredentialId>,
}

impl<'a> StandbyPolicy<'a> {
    pub(super) async fn new(
        source: &'a Mesh,
        target: &'a Mesh,
        credentials: &'a RestoredCredentials,
    ) -> Result<Self, MirrorError> {
        let (at_source, name_at_source) = credential_of(source).await?;
        let (at_target, _) = credential_of(target).await?;
        Ok(Self { source, target, credentials, at_source, name_at_source, at_target })
    }

    /// Returns the first memo of a standby that replaces its data, which keeps the target's policy
    /// for an undo. The target's client identities count as copied from the source. Their keys do
    /// not, because a copied key is dropped if the source lacks it, and that could not be undone.
    pub(super) async fn remember(&self) -> Result<Bytes, MirrorError> {
        let own = Access::of(self.target).with_timeout(OPERATION_TIMEOUT).read().await?;
        let clients = own.identities.iter().filter(|(_, it)| it.role == Role::Client);
        let adopted =
            AdoptedKeys(clients.map(|(name, _)| (name.clone(), BTreeSet::new())).collect());
        Ok(PolicyMemo { revision: 0, adopted, replaced: Some(own) }.to_bytes())
    }

    /// Applies a policy in JSON, and returns the next memo.
    pub(super) async fn adopt(&self, json: &[u8], memo: &[u8]) -> Result<Bytes, MirrorError> {
        let invalid =
            |error: serde_json::Error| AccessError::from(Rejected::Invalid(error.to_string()));
        let StoredPolicy { definition: mut source, mut ledger } =
            serde_json::from_slice(json).map_err(invalid)?;
        let own_key = self.target.keys().map(|keys| keys.public());
        if source.enforced && self.source.keys().is_some() && own_key.is_none() {
            let reason = "the source enforces access rules, which a cluster without keys cannot";
            return Err(MirrorError::Unfit(reason.to_owned()));
        }
        // Both clusters know all join tokens, so that either can revoke them. A service recognizes
        // the standby only by a key of the source, so the source's cluster keys are copied too.
        let select = |it: &RestoredCredentials| it.select(&mut source.clone(), &ledger);
        let cluster_keys = select(self.credentials).or_else(|error| {
            // After a rotation, only the mirror's new credential decrypts the cluster keys.
            select(&RestoredCredentials::WithJoinTokens(self.source.keys().cloned().ok_or(error)?))
        });
        let cluster_keys = cluster_keys.map_err(AccessError::from)?;
        let is_own = |token: &JoinToken| token.name.is_some() && token.name == self.name_at_source;
        source.join_tokens.retain(|token| token.role != Role::Peer && !is_own(token));
        self.at_source.into_iter().for_each(|credential| withhold(&mut source, credential));
        let roster = Admin::new(self.target, kv::SERVICE).members(OPERATION_TIMEOUT).await;
        let members =
            Vec::from_iter(roster.map_err(kv::Error::from)?.members.into_iter().map(|it| it.node));
        let PolicyMemo { adopted, replaced, .. } = PolicyMemo::of(memo);
        let needed = Needed { members, own_key };
        let own = own_key.iter().map(CredentialId::from).chain(self.at_target);
        own.for_each(|credential| ledger.spare(credential));
        let next = |own: &Definition| {
            let mut next = merged(own, &source, &adopted, &needed);
            // An earlier mirror that used another credential may have copied this mirror's
            // credential for the source, so it is removed from the standby.
            let unwanted = self.at_source.filter(|_| self.at_source != self.at_target);
            next.join_tokens.retain(|token| Some((&token.key).into()) != unwanted);
            let is_copied = |id: &CredentialId| adopted.0.values().any(|keys| keys.contains(id));
            unwanted.filter(is_copied).into_iter().for_each(|key| withhold(&mut next, key));
            Ok(Some((next, policy_copy::sealed_for(own, &cluster_keys)?)))
        };
        policy_copy::rewrite(
            &Access::of(self.target).with_timeout(OPERATION_TIMEOUT),
            &ledger,
            next,
        )
        .await?;
        if own_key.is_some_and(|key| source.revoked_keys.contains(&key)) {
            tracing::warn!(
                "the source has revoked the key with which this mirror reaches the target: replace it there"
            );
        }
        Ok(PolicyMemo { revision: source.revision, adopted: AdoptedKeys::of(&source), replaced }
            .to_bytes())
    }
}

/// The join token that has admitted a node, or else its key; and the name of its identity.
async fn credential_of(node: &Mesh) -> Result<(Option<CredentialId>, Option<NodeId>), MirrorError> {
    let Some(key) = node.keys().map(|keys| keys.public()) else { return Ok((None, None)) };
    let policy = stored_policy(&Access::of(node).with_timeout(OPERATION_TIMEOUT)).await?;
    let token = token_of_guest(&policy.definition, key);
    let account = policy.definition.identities.iter().find(|(_, it)| it.keys.contains(&key));
    Ok(match token {
        Some(token) => (Some((&token.key).into()), token.name.clone()),
        None => (Some(policy.credential_of(&key)), account.map(|(name, _)| name.clone())),
    })
}

/// The join token from which a command has derived its key, as with a rotated `admin.token`.
fn token_of_guest(policy: &Definition, key: PublicKey) -> Option<&JoinToken> {
    policy.join_tokens.iter().find(|token| token.guest == Some(key))
}

/// Removes a key or a join token from a policy, without revoking it.
fn withhold(policy: &mut Definition, credential: CredentialId) {
    policy.join_tokens.retain(|token| CredentialId::from(&token.key) != credential);
    for account in policy.identities.values_mut() {
        account.keys.retain(|key| CredentialId::from(key) != credential);
        account.temporary_keys.retain(|key| account.keys.contains(key));
    }
}

/// Whether a standby with this memo has the current credentials and revocations of its source.
pub(super) async fn is_current(source: &Mesh, memo: &[u8]) -> Result<bool, MirrorError> {
    let policy = Access::of(source).with_timeout(OPERATION_TIMEOUT).read().await?;
    Ok(policy.revision == PolicyMemo::of(memo).revision)
}

/// Fails unless the mirror may change the target's policy. A cluster that enforces no rules lets a
/// client do everything else, so the mirror would stop only after it has made the target read-only.
pub(super) async fn check_administrator(target: &Mesh) -> Result<(), MirrorError> {
    if target.keys().is_none() {
        return Ok(());
    }
    // No policy has this revision, so the command changes nothing.
    let access = Access::of(target).with_timeout(OPERATION_TIMEOUT);
    match access.change([Change::Expect(u64::MAX)]).await {
        Err(AccessError::Store(error)) if error.code() == ErrorCode::Refused => {
            Err(MirrorError::NotAdministrator("target"))
        }
        Err(AccessError::Store(error)) => Err(error.into()),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Fails if the source's policy would expose the data that the target sets aside, or would end a
/// credential that an undo cannot restore.
pub(super) async fn check_replacement(source: &Mesh, target: &Mesh) -> Result<(), MirrorError> {
    let [source, target] =
        [source, target].map(|it| Access::of(it).with_timeout(OPERATION_TIMEOUT));
    let source = source.read().await?;
    let target = target.read().await?;
    if target.enforced && source.revision > 0 && !source.enforced {
        let reason = "it enforces access rules, and the source does not, which would expose the replaced data";
        return Err(MirrorError::Unfit(reason.to_owned()));
    }
    let Some(name) = role_conflict(&target, &source) else { return Ok(()) };
    Err(MirrorError::Unfit(format!(
        "{name} has another role in the source, and an undo could not restore its credentials: give \
         it the same role with `zmesh access add`, or remove it with `zmesh access remove`"
    )))
}

/// Finds an identity of `own` that has another role in the source, and has credentials that the
/// source does not know.
fn role_conflict<'a>(own: &'a Definition, source: &Definition) -> Option<&'a NodeId> {
    own.identities.iter().find_map(|(name, ours)| {
        let theirs = source.identities.get(name).filter(|it| it.role != ours.role)?;
        let is_unknown = |key| !theirs.keys.contains(key) && !source.revoked_keys.contains(key);
        let would_lose =
            ours.keys.iter().filter(|it| !ours.temporary_keys.contains(it)).any(is_unknown)
                || ours.tokens.keys().any(|hash| !theirs.tokens.contains_key(hash));
        (would_lose && ![ours.role, theirs.role].contains(&Role::Revoked)).then_some(name)
    })
}

/// Restores the policy from before a replacement, if the memo has one. Revoked credentials stay
/// revoked.
pub(super) async fn undo(target: &Mesh, memo: &[u8]) -> Result<(), MirrorError> {
    let PolicyMemo { adopted, replaced: Some(former), .. } = PolicyMemo::of(memo) else {
        return Ok(());
    };
    let next = |own: &Definition| Ok(Some((undone(own, &former, &adopted), Vec::new())));
    let access = Access::of(target).with_timeout(OPERATION_TIMEOUT);
    Ok(policy_copy::rewrite(&access, &CredentialLedger::default(), next).await.map(drop)?)
}

/// `former`, with the credentials of `own` that have not come from the source.
fn undone(own: &Definition, former: &Definition, adopted: &AdoptedKeys) -> Definition {
    let mut next = former.clone();
    next.revoked_keys.clone_from(&own.revoked_keys);
    next.join_tokens.retain(|token| own.join_tokens.iter().any(|it| it.key == token.key));
    for (name, account) in &mut next.identities {
        let present = own.identities.get(name);
        let is_local =
            |key: &&PublicKey| adopted.0.get(name).is_none_or(|it| !it.contains(&(*key).into()));
        let keys = present.into_iter().flat_map(|it| &it.keys);
        account.keys =
            keys.filter(|key| account.keys.contains(key) || is_local(key)).copied().collect();
        account.temporary_keys = present.map(|it| it.temporary_keys.clone()).unwrap_or_default();
        account.tokens.retain(|hash, _| present.is_some_and(|it| it.tokens.contains_key(hash)));
    }
    let is_new =
        |name: &NodeId| !former.identities.contains_key(name) && !adopted.0.contains_key(name);
    next.identities.extend(own.identities.clone().into_iter().filter(|(name, _)| is_new(name)));
    next
}

/// The identities and the key that a standby needs to keep working. Its source cannot revoke them.
struct Needed {
    members: Vec<NodeId>,
    /// The key with which the mirror reaches the standby.
    own_key: Option<PublicKey>,
}

impl PolicyMemo {
    fn of(bytes: &[u8]) -> Self {
        serde_json::from_slice(bytes).unwrap_or_default()
    }

    fn to_bytes(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }
}

impl AdoptedKeys {
    fn of(policy: &Definition) -> Self {
        let accounts = policy.identities.iter();
        Self(
            accounts
                .map(|(name, it)| (name.clone(), it.keys.iter().map(CredentialId::from).collect()))
                .collect(),
        )
    }
}

/// Merges a standby's `own` policy with that of its `source`. `last` lists the identities and keys
/// that were copied from the source the previous time.
fn merged(
    own: &Definition,
    source: &Definition,
    last: &AdoptedKeys,
    needed: &Needed,
) -> Definition {
    let Needed { members, own_key } = needed;
    let mut next = source.clone();
    next.revision = own.revision;
    for (name, own) in &own.identities {
        let mut own = own.clone();
        let adopted = last.0.get(name);
        // The standby's members and the mirror's identity must keep their keys.
        if members.contains(name) || own_key.is_some_and(|key| own.keys.contains(&key)) {
            next.revoked_keys.retain(|key| !own.keys.contains(key));
            next.identities
                .values_mut()
                .for_each(|it| it.keys.retain(|key| !own.keys.contains(key)));
            let theirs = next
                .identities
                .remove(name)
                .filter(|it| it.role == own.role && !members.contains(name));
            own.keys.retain(|key| {
                Some(*key) == *own_key
                    || !source.revoked_keys.contains(key)
                    || adopted.is_none_or(|it| !it.contains(&key.into()))
            });
            theirs
                .into_iter()
                .for_each(|it| (own.keys.extend(it.keys), own.tokens.extend(it.tokens)).0);
            next.identities.insert(name.clone(), own);
            continue;
        }
        let is_taken = |key: &_| source.identities.values().any(|it| it.keys.contains(key));
        let was_adopted = |key: &_| adopted.is_some_and(|it| it.contains(&CredentialId::from(key)));
        own.keys.retain(|key| {
            !(is_taken(key) || was_adopted(key) || source.revoked_keys.contains(key))
        });
        own.tokens
            .retain(|hash, _| source.identities.values().all(|it| !it.tokens.contains_key(hash)));
        own.temporary_keys.retain(|key| own.keys.contains(key));
        match next.identities.get_mut(name) {
            Some(theirs) if theirs.role == own.role => {
                theirs.keys.extend(own.keys);
                theirs.temporary_keys = own.temporary_keys;
                theirs.tokens.extend(own.tokens);
                theirs.joined |= own.joined;
                theirs.discoverable |= own.discoverable;
            }
            // An identity that this cluster has revoked stays revoked.
            Some(theirs)
                if own.role == Role::Revoked && adopted.is_none_or(|it| !it.is_empty()) =>
            {
                *theirs = own
            }
            None if adopted.is_none() || !(own.keys.is_empty() && own.tokens.is_empty()) => {
                next.identities.insert(name.clone(), own);
            }
            Some(_) | None => {}
        }
    }
    if let Some(token) = own_key.and_then(|key| token_of_guest(own, key)) {
        next.revoked_keys.retain(|key| *key != token.key && Some(*key) != token.guest);
    }
    next.revoked_keys.extend(&own.revoked_keys);
    let is_new = |token: &&JoinToken| source.join_tokens.iter().all(|it| it.key != token.key);
    next.join_tokens.splice(0..0, Vec::from_iter(own.join_tokens.iter().filter(is_new).cloned()));
    next
}

#[cfg(test)]
mod tests {
    use zmesh_node::access::Account;
    use zmesh_transport::keys::KeyPair;

    use super::*;

    fn policy(accounts: &[(&str, Role, PublicKey)]) -> Definition {
        let mut policy = Definition::default();
        for (name, role, key) in accounts {
            let mut account = Account::new(*role);
            account.keys.insert(*key);
            policy.identities.insert(NodeId::new(name).unwrap(), account);
        }
        policy
    }

    fn names(policy: &Definition) -> Vec<&str> {
        policy.identities.keys().map(NodeId::as_str).collect()
    }

    #[test]
    fn source_ends_only_what_came_from_it() {
        let [member, local, fired, hired] = [(); 4].map(|()| KeyPair::generate().unwrap().public());
        let before = policy(&[("fired", Role::Client, fired)]);
        let own = policy(&[
            ("fired", Role::Client, fired),
            ("local", Role::Client, local),
            ("n1", Role::Peer, member),
        ]);
        let source = policy(&[("hired", Role::Client, hired)]);
        let members = [NodeId::new("n1").unwrap()];
        let last = AdoptedKeys::of(&before);
        let next = merged(&own, &source, &last, &Needed { members: members.into(), own_key: None });
        assert_eq!(names(&next), ["hired", "local", "n1"]);
    }

    #[test]
    fn member_keeps_its_key_beside_a_namesake_in_the_source() {
        let [ours, theirs] = [(); 2].map(|()| KeyPair::generate().unwrap().public());
        let own = policy(&[("n1", Role::Peer, ours)]);
        let mut source = policy(&[("n1", Role::Peer, theirs)]);
        source.revoked_keys.insert(ours);
        let members = [NodeId::new("n1").unwrap()];
        let next = merged(
            &own,
            &source,
            &AdoptedKeys::default(),
            &Needed { members: members.into(), own_key: None },
        );
        assert_eq!(next.identities, own.identities);
        assert!(next.revoked_keys.is_empty());
    }

    #[test]
    fn mirror_keeps_its_key_after_the_source_has_had_and_revoked_it() {
        let key = KeyPair::generate().unwrap().public();
        let own = policy(&[("operator", Role::Admin, key)]);
        let mut source = Definition::default();
        source.revoked_keys.insert(key);
        let needed = Needed { members: Vec::new(), own_key: Some(key) };
        assert_eq!(merged(&own, &source, &AdoptedKeys::of(&own), &needed), own);
    }

    #[test]
    fn mirror_keeps_its_join_token_after_the_source_has_revoked_it() {
        let [key, guest] = [(); 2].map(|()| KeyPair::generate().unwrap().public());
        let mut own = Definition::default();
        let mut source = Definition::default();
        own.join_tokens.push(JoinToken::new(key, Role::Admin));
        own.join_tokens[0].guest = Some(guest);
        source.revoked_keys.extend([key, guest]);
        let needed = Needed { members: Vec::new(), own_key: Some(guest) };
        assert_eq!(merged(&own, &source, &AdoptedKeys::default(), &needed), own);
    }

    #[test]
    fn standby_does_not_accept_the_key_with_which_the_mirror_reads_its_source() {
        let [ours, theirs] = [(); 2].map(|()| KeyPair::generate().unwrap().public());
        let [own, mut source] = [ours, theirs].map(|key| policy(&[("operator", Role::Admin, key)]));
        withhold(&mut source, (&theirs).into());
        let needed = Needed { members: Vec::new(), own_key: Some(ours) };
        assert_eq!(merged(&own, &source, &AdoptedKeys::default(), &needed), own);
    }

    #[test]
    fn undo_removes_what_the_source_has_added() {
        let [ours, theirs, stranger] = [(); 3].map(|()| KeyPair::generate().unwrap().public());
        let mut former = policy(&[("operator", Role::Admin, ours)]);
        former.enforced = true;
        let source =
            policy(&[("operator", Role::Admin, theirs), ("stranger", Role::Client, stranger)]);
        let needed = Needed { members: Vec::new(), own_key: Some(ours) };
        let copy = merged(&former, &source, &AdoptedKeys::default(), &needed);
        assert_eq!(undone(&copy, &former, &AdoptedKeys::of(&source)), former);
    }
}
