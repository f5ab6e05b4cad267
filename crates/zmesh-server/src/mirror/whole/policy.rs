//! Shell: Gives a standby the access policy of its source, ahead of the data that it protects.
//!
//! The rules are the source's. The credentials are those of both clusters, since each has its own
//! members and administrators. A credential ends if either cluster revokes it, or if it came from the
//! source and that has dropped it. That the source lacks one says nothing.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use zmesh_node::access::{Definition, Rejected};
use zmesh_protocol::access::ledger::{CredentialId, StoredPolicy};
use zmesh_transport::keys::Role;

use super::start::WholeMirror;
use crate::id::NodeId;
use crate::kv;
use crate::mirror::{MirrorError, OPERATION_TIMEOUT};
use crate::policy_copy;
use crate::replica::Admin;

/// The identities that the source had when its policy was last applied, each with its keys.
#[derive(Debug, Default, Deserialize, Serialize)]
struct AdoptedKeys(BTreeMap<NodeId, BTreeSet<CredentialId>>);

/// Applies a policy in JSON, given the result of the last call. A standby that `replaces` its data
/// first counts its own clients as the source's.
pub(super) async fn adopt(
    mirror: &WholeMirror<'_>,
    json: &[u8],
    last: &[u8],
    replaces: bool,
) -> Result<Bytes, MirrorError> {
    let invalid = |error: serde_json::Error| {
        zmesh_node::access::Error::from(Rejected::Invalid(error.to_string()))
    };
    let StoredPolicy { definition: mut source, ledger } =
        serde_json::from_slice(json).map_err(invalid)?;
    let own_key = mirror.target.keys().map(|keys| keys.public());
    if source.enforced && mirror.source.keys().is_some() && own_key.is_none() {
        let reason = "the source enforces access rules, which a cluster without keys cannot";
        return Err(MirrorError::Unfit(reason.to_owned()));
    }
    let cluster_keys =
        mirror.credentials.select(&mut source, &ledger).map_err(zmesh_node::access::Error::from)?;
    let roster = Admin::new(mirror.target, kv::SERVICE).members(OPERATION_TIMEOUT).await;
    let members =
        Vec::from_iter(roster.map_err(kv::Error::from)?.members.into_iter().map(|it| it.node));
    let last: Option<AdoptedKeys> = serde_json::from_slice(last).ok();
    let next = |own: &Definition| {
        let is_client = |role| replaces && role == Role::Client;
        let first = AdoptedKeys::of(own, is_client);
        let is_mirror =
            |name: &NodeId| own_key.is_some_and(|key| own.identities[name].keys.contains(&key));
        let is_needed = |name: &NodeId| members.contains(name) || is_mirror(name);
        let next = merged(own, &source, last.as_ref().unwrap_or(&first), &members, is_needed);
        Ok(Some((next, policy_copy::sealed_for(own, &cluster_keys)?)))
    };
    policy_copy::rewrite(&mirror.target.access().with_timeout(OPERATION_TIMEOUT), &ledger, next)
        .await?;
    if own_key.is_some_and(|key| source.revoked_keys.contains(&key)) {
        tracing::warn!(
            "the source has revoked the key with which this mirror reaches the target: replace it there"
        );
    }
    Ok(serde_json::to_vec(&AdoptedKeys::of(&source, |_| true)).unwrap_or_default().into())
}

impl AdoptedKeys {
    fn of(policy: &Definition, has_role: impl Fn(Role) -> bool) -> Self {
        let accounts = policy.identities.iter().filter(|(_, account)| has_role(account.role));
        Self(
            accounts
                .map(|(name, it)| (name.clone(), it.keys.iter().map(CredentialId::from).collect()))
                .collect(),
        )
    }
}

/// The policy of a standby that has these `members`. The source cannot end the identities that it
/// `is_needed` to keep working.
fn merged(
    own: &Definition,
    source: &Definition,
    last: &AdoptedKeys,
    members: &[NodeId],
    is_needed: impl Fn(&NodeId) -> bool,
) -> Definition {
    let mut next = source.clone();
    next.revision = own.revision;
    for (name, own) in &own.identities {
        let (mut own, adopted) = (own.clone(), last.0.get(name));
        if is_needed(name) {
            next.revoked_keys.retain(|key| !own.keys.contains(key));
            next.identities
                .values_mut()
                .for_each(|it| it.keys.retain(|key| !own.keys.contains(key)));
            let theirs = next
                .identities
                .remove(name)
                .filter(|it| it.role == own.role && !members.contains(name));
            own.keys.retain(|key| {
                !source.revoked_keys.contains(key)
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
            // What this cluster has revoked stays so.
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
    next.revoked_keys.extend(&own.revoked_keys);
    let is_new = |token: &&zmesh_node::access::JoinToken| {
        source.join_tokens.iter().all(|it| it.key != token.key)
    };
    next.join_tokens.splice(0..0, Vec::from_iter(own.join_tokens.iter().filter(is_new).cloned()));
    next
}

#[cfg(test)]
mod tests {
    use zmesh_node::access::Account;
    use zmesh_transport::keys::{KeyPair, PublicKey};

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
        let (source, members) =
            (policy(&[("hired", Role::Client, hired)]), [NodeId::new("n1").unwrap()]);
        let last = AdoptedKeys::of(&before, |_| true);
        let next = merged(&own, &source, &last, &members, |name| members.contains(name));
        assert_eq!(names(&next), ["hired", "local", "n1"]);
    }

    #[test]
    fn member_keeps_its_key_beside_a_namesake_in_the_source() {
        let [ours, theirs] = [(); 2].map(|()| KeyPair::generate().unwrap().public());
        let (own, mut source) =
            (policy(&[("n1", Role::Peer, ours)]), policy(&[("n1", Role::Peer, theirs)]));
        source.revoked_keys.insert(ours);
        let members = [NodeId::new("n1").unwrap()];
        let next = merged(&own, &source, &AdoptedKeys::default(), &members, |_| true);
        assert_eq!(next.identities, own.identities);
        assert!(next.revoked_keys.is_empty());
    }
}
