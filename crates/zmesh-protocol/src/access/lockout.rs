//! Finds the changes of a policy that could not be undone, because nobody would be left to do so.
//!
//! Pure: the leader passes in what it sees of the members. A credential that is going to expire
//! counts as lost, since the cluster would then be locked out later.

use std::collections::BTreeMap;
use std::time::SystemTime;

use zmesh_base::{NodeId, SmallMap, SmallSet};
use zmesh_transport::keys::{AllowList, PublicKey, Role};

use super::definition::JoinToken;
use super::ledger::StoredPolicy;

/// What the leader knows beside the policy.
#[derive(Clone, Debug, Default)]
pub struct LeaderView {
    /// The voters of each Raft group.
    pub groups: Vec<Vec<NodeId>>,
    /// The members that respond, with the keys that they use.
    pub running: BTreeMap<NodeId, PublicKey>,
    /// The entries of its allow-list file, which override the policy.
    pub listed: AllowList,
}

/// Why a change is refused unless it is forced for this identity.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Lockout {
    /// No administrator would be left, or only one whose credentials expire.
    #[error("{0} is the last administrator, or the last that does not expire: add another first")]
    Administrator(NodeId),
    /// The name could never return.
    #[error(
        "the key of {0} derives from the cluster secret, so revoking it only bans the name: change \
         the secret instead"
    )]
    Derived(NodeId),
    /// A member that is in use would be cut off, and a concurrent change could then end the quorum.
    #[error("{0} is a running member: check the name, or remove the member first")]
    Member(NodeId),
    /// Too few voters would be left.
    #[error(
        "without {name}, only {left} of {voters} voters would be up, so the cluster would lose its \
         quorum: check the name"
    )]
    Quorum {
        /// A member that would be cut off.
        name: NodeId,
        /// The voters that would still respond.
        left: usize,
        /// All voters.
        voters: usize,
    },
}

impl Lockout {
    /// The identity for which the change can be forced.
    pub const fn name(&self) -> &NodeId {
        match self {
            Self::Administrator(name)
            | Self::Derived(name)
            | Self::Member(name)
            | Self::Quorum { name, .. } => name,
        }
    }
}

impl LeaderView {
    /// Returns all that speaks against a change from `before` to `next`.
    pub fn lockouts(
        &self,
        before: &StoredPolicy,
        next: &StoredPolicy,
        now: SystemTime,
    ) -> Vec<Lockout> {
        let mut found = Vec::new();
        let is_cut_off = |key: &PublicKey| {
            self.listed.get(key).is_none() && standing(next, key) < standing(before, key)
        };
        let lost = self.running.iter().filter(|(_, key)| is_cut_off(key)).map(|(name, _)| name);
        let lost = SmallSet::from_iter(lost);
        // A member that an earlier change has cut off may still count as responding.
        let is_accepted = |key: &PublicKey| {
            self.listed.get(key).is_some() || standing(next, key) > Standing::Expiring
        };
        let stays = |name: &&NodeId| {
            self.running.get(*name).is_some_and(is_accepted) && !lost.contains(name)
        };
        for voters in &self.groups {
            let left = voters.iter().filter(stays).count();
            let count = voters.len();
            for name in voters.iter().filter(|name| lost.contains(name)).cloned() {
                if left <= count / 2 {
                    found.push(Lockout::Quorum { name, left, voters: count });
                } else {
                    found.push(Lockout::Member(name));
                }
            }
        }
        for (name, account) in &before.definition.identities {
            let is_banned = |key: &PublicKey| {
                before.ledger.derived.contains(key) && next.definition.revoked_keys.contains(key)
            };
            let has_new_key =
                next.definition.identities.get(name).is_some_and(|it| !it.keys.is_empty());
            if account.keys.iter().any(is_banned) && !has_new_key {
                found.push(Lockout::Derived(name.clone()));
            }
        }
        if self.listed.iter().all(|(_, it)| it.role != Role::Admin || it.until.is_some()) {
            let [before, next] = [before, next].map(|policy| administrators(policy, now));
            let lost = before.iter().filter(|(_, lasts)| Some(*lasts) > next.values().max());
            found.extend(lost.map(|(name, _)| Lockout::Administrator(name.clone())));
        }
        found
    }
}

/// How far a member's key is accepted.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Standing {
    Refused,
    Expiring,
    /// The policy does not name it, so it depends on the addresses that the others were given.
    Unnamed,
    Peer,
}

fn standing(StoredPolicy { definition, ledger }: &StoredPolicy, key: &PublicKey) -> Standing {
    match definition.identities.values().find(|account| account.keys.contains(key)) {
        Some(account) if account.role != Role::Peer => Standing::Refused,
        Some(account) if account.until.is_some() || ledger.is_retiring(key) => Standing::Expiring,
        Some(_) => Standing::Peer,
        None if definition.revoked_keys.contains(key) => Standing::Refused,
        None => Standing::Unnamed,
    }
}

/// The administrators that can connect, and whether each has a credential that does not expire.
fn administrators(policy: &StoredPolicy, now: SystemTime) -> SmallMap<NodeId, bool> {
    let StoredPolicy { definition, ledger } = policy;
    let mut all = SmallMap::new();
    for (name, account) in
        definition.identities.iter().filter(|(_, it)| it.role_at(now) == Role::Admin)
    {
        for key in account.lasting_keys() {
            let lasts = account.until.is_none() && !ledger.is_retiring(&key);
            *all.entry(name.clone()).or_default() |= lasts;
        }
    }
    let is_unused = |token: &&JoinToken| token.redeemed_by.is_none() && !token.has_expired(now);
    for token in definition.join_tokens.iter().filter(|it| it.role == Role::Admin).filter(is_unused)
    {
        let name = token.program().0;
        let account = definition.identities.get(&name);
        if account.is_none_or(|it| it.is_open_to(Role::Admin, now)) {
            let lasts = token.until.is_none() && account.is_none_or(|it| it.until.is_none());
            *all.entry(name).or_default() |= lasts;
        }
    }
    all
}
