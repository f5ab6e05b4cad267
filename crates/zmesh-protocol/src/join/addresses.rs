//! The addresses in join tokens, and the tokens whose addresses the members have left.
//!
//! Only its holder has the text of a token. So the leader records the members that it sees when the
//! token appears in the policy, whichever release has issued it.
//!
//! Pure and deterministic. Invariant: a token is in at most one record.

use std::collections::BTreeSet;
use std::fmt;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use zmesh_base::{NodeId, SmallSet};

use super::Contact;
use crate::access::ledger::{CredentialId, CredentialLedger};
use crate::access::{Definition, JoinToken};

/// The members that the join tokens of services and administrators name.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct TokenAddresses(Vec<AddressRecord>);

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
struct AddressRecord {
    members: Vec<Contact>,
    tokens: BTreeSet<CredentialId>,
}

/// A member of the store, with its address unless it is down.
pub type MemberAddress = (NodeId, Option<zmesh_transport::transport::Address>);

/// A join token that has the address of no member, or of only one of several.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[non_exhaustive]
pub struct StaleToken {
    /// The number of members whose address it has.
    pub addresses: usize,
    /// The identity of its holders.
    pub identity: NodeId,
    /// The token's id.
    pub id: String,
}

impl TokenAddresses {
    /// Whether it has no record.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The tokens of a definition that have no record yet.
    pub fn unrecorded(&self, definition: &Definition) -> BTreeSet<CredentialId> {
        let tokens = definition.join_tokens.iter().filter(|it| it.is_needed_again());
        let unknown = tokens.filter(|token| self.of(token).is_none());
        unknown.map(|token| (&token.key).into()).collect()
    }

    /// Records that those tokens name `members`.
    pub fn record(&mut self, definition: &Definition, members: Vec<Contact>) {
        let tokens = self.unrecorded(definition);
        match self.0.iter_mut().find(|it| it.members == members) {
            Some(known) => known.tokens.extend(tokens),
            None if tokens.is_empty() => {}
            None => self.0.push(AddressRecord { members, tokens }),
        }
    }

    /// Forgets the tokens that have left the definition.
    pub fn prune(&mut self, definition: &Definition) {
        let tokens = definition.join_tokens.iter().map(|it| CredentialId::from(&it.key));
        let tokens = SmallSet::from_iter(tokens);
        self.0.retain_mut(|record| {
            record.tokens.retain(|token| tokens.contains(token));
            !record.tokens.is_empty()
        });
    }

    /// The valid tokens that reach too few of the `members`, the worst first. A token that is being
    /// replaced is left out.
    pub fn stale(
        &self,
        definition: &Definition,
        ledger: &CredentialLedger,
        members: &[MemberAddress],
        now: SystemTime,
    ) -> Vec<StaleToken> {
        let is_valid = |it: &&JoinToken| !it.has_expired(now) && !ledger.is_retiring(&it.key);
        let stale = definition.join_tokens.iter().filter(is_valid).filter_map(|token| {
            // Members without keys have no contacts.
            let named = self.of(token).filter(|named| !named.is_empty())?;
            let has_lookups = ledger.outlives_members(token);
            let reaches = |it: &&MemberAddress| named.iter().any(|to| leads(to, it, has_lookups));
            let addresses = members.iter().filter(reaches).count();
            let identity = token.program().0;
            let id = token.id();
            (addresses < members.len().min(2)).then_some(StaleToken { addresses, identity, id })
        });
        let mut stale = Vec::from_iter(stale);
        stale.sort();
        stale
    }

    fn of(&self, token: &JoinToken) -> Option<&[Contact]> {
        let record = self.0.iter().find(|it| it.tokens.contains(&(&token.key).into()))?;
        Some(&record.members)
    }
}

/// Whether a contact leads to a member. One that is down is expected back at its address.
fn leads(contact: &Contact, member: &MemberAddress, has_lookups: bool) -> bool {
    let (name, address) = member;
    match address {
        Some(address) if has_lookups => {
            address.clone().with_key(None) == contact.address.clone().with_key(None)
        }
        Some(address) => *address == contact.address,
        None => *name == contact.node,
    }
}

impl fmt::Display for StaleToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { addresses, identity, id } = self;
        let members = if *addresses == 0 { "no member" } else { "only one member" };
        write!(
            f,
            "the join token {id} of {identity} has the address of {members}: replace it with \
             `zmesh access rotate {identity} --overlap 7d`"
        )
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use zmesh_transport::keys::{KeyPair, PublicKey, Role};

    use super::*;
    use crate::access::ledger::ClusterKey;

    fn key(number: u8) -> PublicKey {
        KeyPair::from_secret(&[number; 32]).unwrap().public()
    }

    fn up(name: &str, host: &str, number: u8) -> MemberAddress {
        let address = format!("tcp://{host}:7700#{}", key(number));
        (name.parse().unwrap(), Some(address.parse().unwrap()))
    }

    #[test]
    fn token_is_stale_once_it_depends_on_one_member_of_several_or_reaches_none() {
        let mut definition = Definition::default();
        let mut ledger = CredentialLedger::default();
        definition.join_tokens =
            vec![JoinToken::new(key(8), Role::Client), JoinToken::new(key(9), Role::Peer)];
        let a = up("a", "one", 1);
        let b = up("b", "two", 2);
        let mut all = TokenAddresses::default();
        let contact = Contact { node: a.0.clone(), address: a.1.clone().unwrap() };
        all.record(&definition, vec![contact]);
        assert!(all.unrecorded(&definition).is_empty());
        let stale = |ledger: &CredentialLedger, members: &[&MemberAddress]| {
            let members = Vec::from_iter(members.iter().copied().cloned());
            let stale = all.stale(&definition, ledger, &members, UNIX_EPOCH);
            assert!(stale.len() <= 1, "a peer's token counts");
            stale.first().map(|it| it.addresses)
        };
        assert_eq!(stale(&ledger, &[&a]), None);
        assert_eq!(stale(&ledger, &[&a, &b]), Some(1));
        assert_eq!(stale(&ledger, &[&(a.0.clone(), None), &b]), Some(1), "a is only down");
        assert_eq!(stale(&ledger, &[&b]), Some(0));
        assert_eq!(stale(&ledger, &[&up("a", "moved", 1)]), Some(0));

        let replacement = up("c", "one", 3);
        assert_eq!(stale(&ledger, &[&replacement]), Some(0));
        let tokens = [(&key(8)).into()].into();
        ledger.cluster_keys.push(ClusterKey { tokens, ..ClusterKey::new(key(7)) });
        assert_eq!(stale(&ledger, &[&replacement]), None, "the cluster's key finds it");

        all.prune(&Definition::default());
        assert!(all.is_empty());
    }
}
