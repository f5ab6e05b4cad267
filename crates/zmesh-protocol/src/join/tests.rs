//! Tests of what the policy lets the holder of a join token become.

use std::time::UNIX_EPOCH;

use zmesh_transport::keys::{PublicKey, Role};

use crate::access::{Account, Change, Definition, JoinToken, Policy, Redemption, Rejected};

const TOKEN: u16 = 1;

fn key(number: u16) -> PublicKey {
    PublicKey::from_bytes(&[&number.to_le_bytes()[..], &[9; 30]].concat()).unwrap()
}

fn with_token(role: Role, name: Option<&str>, single_use: bool) -> Definition {
    let name = name.map(|name| name.parse().unwrap());
    let guest = Some(key(2));
    let token = JoinToken { name, guest, single_use, ..JoinToken::new(key(TOKEN), role) };
    Definition::default().changed(&[Change::AddJoinToken(token)], UNIX_EPOCH).unwrap()
}

fn redeem(policy: &Definition, name: &str, role: Role, own: u16) -> Result<Definition, Rejected> {
    let token = key(TOKEN);
    let name = name.parse().unwrap();
    let key = key(own);
    let redemption = Redemption { token, name, role, key, temporary: true };
    policy.changed(&[Change::Redeem(redemption)], UNIX_EPOCH)
}

#[test]
fn single_use_token_admits_one_key_which_may_retry() {
    let used = redeem(&with_token(Role::Peer, None, true), "b", Role::Peer, 10).unwrap();
    assert_eq!(redeem(&used, "b", Role::Peer, 10), Ok(used.clone()));
    assert_eq!(redeem(&used, "c", Role::Peer, 11), Err(Rejected::TokenUsed));
}

#[test]
fn holder_chooses_neither_its_role_nor_the_name_of_a_client() {
    let policy = with_token(Role::Client, Some("orders"), false);
    assert!(redeem(&policy, "orders", Role::Client, 10).is_ok());
    assert!(redeem(&policy, "orders", Role::Admin, 10).is_err());
    assert!(redeem(&policy, "billing", Role::Client, 10).is_err());
    assert!(redeem(&with_token(Role::Client, None, false), "billing", Role::Client, 10).is_err());
}

/// Commands use a token without redeeming it, so its identity may have no entry.
#[test]
fn token_is_useless_once_its_name_is_revoked_or_removed() {
    let unused = with_token(Role::Client, Some("orders"), false);
    let used = redeem(&unused, "orders", Role::Client, 10).unwrap();
    for before in [unused, used] {
        for change in [Change::RevokeIdentity, Change::RemoveIdentity] {
            let of = |name: &str| before.changed(&[change(name.parse().unwrap())], UNIX_EPOCH);
            assert!(matches!(of("other"), Err(Rejected::NotFound(_))));
            let after = of("orders").unwrap();
            assert!(redeem(&after, "orders", Role::Client, 11).is_err());
            assert_eq!(Policy::new(after, UNIX_EPOCH).guests().count(), 0);
        }
    }
}

#[test]
fn token_never_takes_over_an_identity() {
    let joined = redeem(&with_token(Role::Peer, None, false), "b", Role::Peer, 10).unwrap();
    assert_eq!(redeem(&joined, "b", Role::Peer, 11), Err(Rejected::Name("b".parse().unwrap())));

    let policy = with_token(Role::Client, Some("orders"), false);
    let name = || "orders".parse().unwrap();
    let by_hand = Account { keys: [key(10)].into(), ..Account::new(Role::Client) };
    let taken = policy.changed(&[Change::AddIdentity(name(), by_hand)], UNIX_EPOCH).unwrap();
    let revoked = taken.changed(&[Change::RevokeIdentity(name())], UNIX_EPOCH).unwrap();
    assert_eq!(Policy::new(policy, UNIX_EPOCH).guests().count(), 1);
    for policy in [taken, revoked] {
        assert_eq!(redeem(&policy, "orders", Role::Client, 11), Err(Rejected::Name(name())));
        assert_eq!(Policy::new(policy, UNIX_EPOCH).guests().count(), 0);
    }
}

#[test]
fn programs_with_new_keys_do_not_grow_the_policy_without_bound() {
    let join = |policy: Definition, own| redeem(&policy, "cron", Role::Client, own).unwrap();
    let full = (10..266).fold(with_token(Role::Client, Some("cron"), false), join);
    let later = (266..280).fold(full.clone(), join);
    assert_eq!(later.encode().len(), full.encode().len());
    assert!(redeem(&later, "cron", Role::Client, 10).is_ok(), "a dropped key may return");
}
