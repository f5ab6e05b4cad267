//! Ties keys to the join token that has admitted them, so that they end when it is revoked.
//!
//! The ledger has the *origin* of each key: a join token, or the key itself if an administrator has
//! added it or has retired its token. Below feature level 8, only temporary keys get one. So a join
//! token is its own origin too, as the sign that every key that it has admitted is on record.
//!
//! Pure and deterministic. Invariant: the key of a peer never ends with a token.

use std::time::SystemTime;

use zmesh_base::SmallSet;
use zmesh_transport::keys::{PublicKey, Role};

use super::change::{Change, Redemption};
use super::definition::{Definition, JoinToken};
use super::ledger::{CredentialId, StoredPolicy};

impl StoredPolicy {
    /// Updates the origins for a change that is about to apply, and revokes the keys that end with it.
    pub(super) fn trace(&mut self, change: &Change) {
        if let Change::AddIdentity(_, account) = change {
            account.lasting_keys().for_each(|key| self.record_new(key, key));
        } else if let Change::AddJoinToken(JoinToken { key, .. }) | Change::Enroll { key, .. } =
            change
        {
            self.record_new(*key, *key);
        } else if let Change::Redeem(Redemption { key, token, .. }) = change {
            self.record_new(*key, *token);
        } else if let Change::RetireJoinToken(token) = change {
            for key in self.recorded_for(&SmallSet::from_iter([CredentialId::from(token)])) {
                self.ledger.origins.insert(key, (&key).into());
            }
        } else if let Change::RevokeJoinToken(token) = change {
            let mut keys = self.recorded_for(&SmallSet::from_iter([CredentialId::from(token)]));
            keys.extend(self.presumed_for(token));
            self.revoke_keys(keys);
        }
    }

    /// Revokes the keys of the tokens that have left `before` without expiring. A policy file or the
    /// source of a standby revokes a token in that way.
    pub(super) fn revoke_orphans(&mut self, before: &Definition, now: SystemTime) {
        let present = SmallSet::from_iter(self.definition.join_tokens.iter().map(|it| it.key));
        let valid = before.join_tokens.iter().filter(|it| !it.has_expired(now));
        let gone = valid.filter(|it| !present.contains(&it.key));
        let gone = SmallSet::from_iter(gone.map(|it| CredentialId::from(&it.key)));
        self.revoke_keys(self.recorded_for(&gone));
    }

    fn record_new(&mut self, credential: PublicKey, origin: PublicKey) {
        if !self.definition.knows(&credential) {
            self.ledger.origins.insert(credential, (&origin).into());
        }
    }

    /// The keys of clients and administrators whose origin is one of these tokens.
    fn recorded_for(&self, tokens: &SmallSet<CredentialId>) -> Vec<PublicKey> {
        let accounts = self.definition.identities.values().filter(|it| it.role != Role::Peer);
        let is_admitted =
            |key: &PublicKey| self.ledger.origins.get(key).is_some_and(|it| tokens.contains(it));
        accounts.flat_map(|it| &it.keys).copied().filter(is_admitted).collect()
    }

    /// The keys without an origin that a token may have admitted below feature level 8.
    fn presumed_for(&self, token: &PublicKey) -> Vec<PublicKey> {
        let Self { definition, ledger } = self;
        let is_unrecorded = |key: &PublicKey| !ledger.origins.contains_key(key);
        let tokens = &definition.join_tokens;
        let Some(token) = tokens.iter().find(|it| it.key == *token && is_unrecorded(token)) else {
            return Vec::new();
        };
        let (name, role) = token.program();
        let account = definition.identities.get(&name).filter(|it| it.joined && it.role == role);
        let is_possible = |key: &PublicKey| {
            let single_use = tokens.iter().find(|it| it.redeemed_by == Some(*key));
            single_use.map_or(!token.single_use, |it| it.key == token.key)
        };
        let keys = account.into_iter().flat_map(|it| &it.keys).copied();
        keys.filter(is_unrecorded).filter(is_possible).collect()
    }

    fn revoke_keys(&mut self, keys: Vec<PublicKey>) {
        let keys = SmallSet::from_iter(keys);
        for account in self.definition.identities.values_mut() {
            account.keys.retain(|key| !keys.contains(key));
            account.temporary_keys.retain(|key| !keys.contains(key));
        }
        self.definition.revoked_keys.extend(keys);
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use zmesh_base::feature::LEVEL_MAX;

    use super::*;
    use crate::access::Account;
    use crate::access::amendment::{Amendment, LedgerStep};

    /// The last level at which only temporary keys have an origin.
    const EARLIER: u32 = 7;

    #[derive(Clone, Default)]
    struct Store(StoredPolicy);

    fn key(number: u8) -> PublicKey {
        PublicKey::from_bytes(&[number; 32]).unwrap()
    }

    fn token(number: u8) -> JoinToken {
        let name = Some("orders".parse().unwrap());
        JoinToken { name, ..JoinToken::new(key(number), Role::Client) }
    }

    fn redemption(token: u8, number: u8) -> Redemption {
        let name = "orders".parse().unwrap();
        let role = Role::Client;
        Redemption { token: key(token), name, role, key: key(number), temporary: false }
    }

    fn added(number: u8) -> Change {
        let account = Account { keys: [key(number)].into(), ..Account::new(Role::Client) };
        Change::AddIdentity("orders".parse().unwrap(), account)
    }

    impl Store {
        /// The tokens 1 and 2 have admitted the keys 11 and 21, and the temporary keys 12 and 22.
        fn with_two_tokens(level: u32) -> Self {
            let mut store = Self::default();
            for number in [1, 2] {
                let lasting = redemption(number, 10 * number + 1);
                let temporary =
                    Redemption { temporary: true, ..redemption(number, 10 * number + 2) };
                store.change(level, Change::AddJoinToken(token(number)));
                store.change(level, Change::Redeem(lasting));
                store.change(level, Change::Redeem(temporary));
            }
            store
        }

        fn amend(&mut self, level: u32, steps: Vec<LedgerStep>, change: Change) {
            let amendment = Amendment { steps, changes: vec![change], ..Amendment::default() };
            let now = UNIX_EPOCH + Duration::from_secs(1);
            let next = self.0.amended_keeping(&amendment, now, now, level).unwrap();
            self.0 = serde_json::from_slice(&serde_json::to_vec(&next).unwrap()).unwrap();
        }

        fn change(&mut self, level: u32, change: Change) {
            self.amend(level, Vec::new(), change);
        }

        /// Does what a restore or a standby does, apart from keeping its own lasting keys.
        fn copy(&mut self, source: &Self) {
            let StoredPolicy { definition, ledger } = source.0.clone().portable();
            let steps = vec![LedgerStep::Inherit(Box::new(ledger))];
            self.amend(LEVEL_MAX, steps, Change::Replace(definition));
        }

        fn keys(&self) -> Vec<u8> {
            let keys = self.0.definition.identities.values().flat_map(|it| &it.keys);
            keys.map(|key| key.as_bytes()[0]).collect()
        }
    }

    #[test]
    fn revocation_ends_exactly_the_keys_that_the_token_has_admitted() {
        let mut store = Store::with_two_tokens(LEVEL_MAX);
        store.change(LEVEL_MAX, added(31));
        let earlier = store.0.definition.clone();
        store.change(LEVEL_MAX, Change::RevokeJoinToken(key(1)));
        assert_eq!(store.keys(), [21, 22, 31]);
        store.change(LEVEL_MAX, Change::Replace(earlier));
        assert_eq!(store.keys(), [21, 22, 31], "the revocation is final");
    }

    #[test]
    fn keys_of_a_retired_token_outlast_every_other_token() {
        let mut store = Store::with_two_tokens(LEVEL_MAX);
        store.change(LEVEL_MAX, Change::RetireJoinToken(key(1)));
        store.change(LEVEL_MAX, Change::RevokeJoinToken(key(2)));
        assert_eq!(store.keys(), [11, 12]);
        assert!(store.0.definition.join_tokens.is_empty());
    }

    #[test]
    fn member_keeps_its_key() {
        let mut store = Store::default();
        let name = "b".parse().unwrap();
        let member = Redemption { name, role: Role::Peer, ..redemption(1, 11) };
        store.change(LEVEL_MAX, Change::AddJoinToken(JoinToken::new(key(1), Role::Peer)));
        store.change(LEVEL_MAX, Change::Redeem(member));
        store.change(LEVEL_MAX, Change::RevokeJoinToken(key(1)));
        assert_eq!(store.keys(), [11]);
    }

    #[test]
    fn revocation_at_an_earlier_level_ends_no_key() {
        let mut store = Store::with_two_tokens(EARLIER);
        store.change(EARLIER, Change::RevokeJoinToken(key(1)));
        assert_eq!(store.keys(), [11, 12, 21, 22]);
        assert_eq!(store.0.ledger.origins.len(), 2);
    }

    #[test]
    fn token_of_an_earlier_level_ends_every_key_that_it_may_have_admitted() {
        let mut store = Store::with_two_tokens(EARLIER);
        for number in [3, 4] {
            let once = JoinToken { single_use: true, ..token(number) };
            store.change(EARLIER, Change::AddJoinToken(once));
            store.change(EARLIER, Change::Redeem(redemption(number, 10 * number + 1)));
        }
        store.change(LEVEL_MAX, added(51));
        store.change(LEVEL_MAX, Change::AddJoinToken(token(6)));
        store.change(LEVEL_MAX, Change::RevokeJoinToken(key(6)));
        store.change(LEVEL_MAX, Change::RevokeJoinToken(key(3)));
        assert_eq!(store.keys(), [11, 12, 21, 22, 41, 51]);
        store.change(LEVEL_MAX, Change::RevokeJoinToken(key(1)));
        assert_eq!(store.keys(), [22, 41, 51]);
    }

    #[test]
    fn copy_knows_the_origins_of_its_source() {
        let mut copy = Store::default();
        copy.copy(&Store::with_two_tokens(LEVEL_MAX));
        copy.change(LEVEL_MAX, Change::RevokeJoinToken(key(1)));
        assert_eq!(copy.keys(), [21]);
    }

    #[test]
    fn standby_ends_the_keys_that_it_has_admitted_with_a_token_of_its_source() {
        let mut source = Store::with_two_tokens(LEVEL_MAX);
        let mut standby = Store::default();
        standby.copy(&source);
        let session = Redemption { temporary: true, ..redemption(1, 13) };
        standby.change(LEVEL_MAX, Change::Redeem(session));
        source.change(LEVEL_MAX, Change::RevokeJoinToken(key(1)));
        source.change(LEVEL_MAX, Change::RetireJoinToken(key(2)));
        standby.copy(&source);
        assert_eq!(standby.keys(), [21]);
    }
}
