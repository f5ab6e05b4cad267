//! Shell: Applies the access policy of a dump, or of the source of a mirror.

use zmesh_node::access::{self, Access, Change, Definition, Rejected};
use zmesh_transport::keys::Role;

use crate::id::NodeId;

/// How often a restore is repeated because somebody else has changed the policy meanwhile.
const CONFLICTS_MAX: usize = 8;

/// Adds the policy of a dump to that of the cluster, and returns whether it did. A merge leaves a
/// policy with rules or enforcement alone, because the dump would bring back what was withdrawn since.
///
/// Join tokens are omitted: whoever held one for the lost cluster could join the new one.
pub(crate) async fn restore(
    access: &Access,
    mut backup: Definition,
    is_merge: bool,
) -> Result<bool, access::Error> {
    let join_tokens = std::mem::take(&mut backup.join_tokens).len();
    let mut conflicts = 0;
    loop {
        let current = access.read().await?;
        if is_merge && (current.enforced || !current.rules.is_empty()) {
            return Ok(false);
        }
        let changes =
            [Change::Expect(current.revision), Change::Replace(current.with_backup(&backup))];
        match access.change(changes).await {
            Err(access::Error::Rejected(Rejected::Conflict(_))) if conflicts < CONFLICTS_MAX => {
                conflicts += 1;
            }
            Err(error) => return Err(error),
            Ok(_) => {
                if join_tokens > 0 {
                    tracing::warn!(
                        join_tokens,
                        "identities are restored, but join tokens are not: issue new ones with \
                         `zmesh token create`"
                    );
                }
                return Ok(true);
            }
        }
    }
}

/// Replaces the policy of a cluster that has these `members` with that of its source.
pub(crate) async fn replace(
    access: &Access,
    source: &Definition,
    members: &[NodeId],
) -> Result<(), access::Error> {
    let mut conflicts = 0;
    loop {
        let own = access.read().await?;
        match access
            .change([
                Change::Expect(own.revision),
                Change::Replace(taken_over(own, source, members)),
            ])
            .await
        {
            Err(access::Error::Rejected(Rejected::Conflict(_))) if conflicts < CONFLICTS_MAX => {
                conflicts += 1
            }
            changed => return changed.map(drop),
        }
    }
}

/// The source's policy, so that its revocations hold. The cluster must continue to work, so it keeps
/// its members, and those keys of its peers and administrators that the source has not revoked.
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
