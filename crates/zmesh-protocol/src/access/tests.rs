//! Tests of the policy against a model that visits every rule.

use std::num::NonZeroU32;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use proptest::prelude::*;
use zmesh_base::{NodeId, Time};
use zmesh_transport::keys::{KeyPair, PublicKey, Role};

use super::*;
use crate::pattern::Pattern;

fn at(seconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds)
}

fn name(text: &str) -> NodeId {
    text.parse().unwrap()
}

fn client(text: &str) -> Identity {
    Identity::new(name(text), Role::Client)
}

fn key(number: u8) -> PublicKey {
    KeyPair::from_secret(&[number; 32]).unwrap().public()
}

fn grant(rule: &str) -> Change {
    Change::Grant(rule.parse().unwrap())
}

fn add(text: &str, role: Role, number: u8) -> Change {
    Change::AddIdentity(name(text), Account { keys: [key(number)].into(), ..Account::new(role) })
}

fn define(changes: &[Change]) -> Definition {
    Definition::default().changed(changes, at(0)).unwrap()
}

fn enforcing(changes: impl IntoIterator<Item = Change>) -> Policy {
    Policy::new(define(&Vec::from_iter(changes.into_iter().chain([Change::Enforce(true)]))), at(0))
}

/// Every text of one to `length` parts.
fn all(parts: &[&str], separator: &str, length: usize) -> Vec<String> {
    let mut texts = Vec::from_iter(parts.iter().map(ToString::to_string));
    if length > 1 {
        let longer = all(parts, separator, length - 1);
        texts.extend(
            parts.iter().flat_map(|a| longer.iter().map(move |b| format!("{a}{separator}{b}"))),
        );
    }
    texts
}

const WHO: &str = r"\*|[ab]{1,2}\*?";
const PATTERN: &str = r"((a|_s|\*)\.){0,2}(a|_s|\*|>)";

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn keys_and_ranges_are_allowed_exactly_as_the_rules_say(
        rules in prop::collection::vec((WHO, "[bc]{0,2}"), 0..8),
        (who, start, end) in ("[ab]{1,2}", "[a-d]{0,2}", "[a-d]{0,2}"),
    ) {
        let policy = enforcing(rules.iter().map(|(who, what)| grant(&format!("{who} read {what}*"))));
        let rights = policy.rights(&client(&who));
        let parts = rights.parts(Verb::Read, start.as_bytes(), end.as_bytes());
        let covers = rights.check_range(Verb::Read, start.as_bytes(), end.as_bytes()).is_ok();
        prop_assert_eq!(rights.overlaps_range(Verb::Read, start.as_bytes(), end.as_bytes()), !parts.is_empty());
        let mut has_gap = false;
        for key in all(&["0", "a", "b", "c", "d"], "", 3) {
            let expected = rules.iter().any(|(names, what)| {
                names.parse::<Who>().unwrap().matches(&who) && key.starts_with(what.as_str())
            });
            prop_assert_eq!(rights.allows(Verb::Read, &key), expected, "{}", &key);
            prop_assert!(!rights.allows(Verb::Write, &key));
            let is_inside = start <= key && (end.is_empty() || key < end);
            let bytes = key.as_bytes();
            let has = |it: &Span| &it.start[..] <= bytes && (it.end.is_empty() || bytes < &it.end[..]);
            prop_assert_eq!(parts.iter().any(has), expected && is_inside, "{}", &key);
            has_gap |= is_inside && !expected;
        }
        // An identity without any rule is denied even an empty range.
        let is_empty = !end.is_empty() && end <= start;
        prop_assert!(is_empty || covers != has_gap);
    }

    #[test]
    fn subjects_and_patterns_are_allowed_exactly_as_the_rules_say(
        rules in prop::collection::vec(PATTERN, 0..4),
        wanted in PATTERN,
    ) {
        let policy = enforcing(rules.iter().map(|what| grant(&format!("a subscribe {what}"))));
        let rights = policy.rights(&client("a"));
        let rules = Vec::from_iter(rules.iter().map(|what| Pattern::new(what).unwrap()));
        let subjects = all(&["a", "b", "_s"], ".", 4);
        let pattern = Pattern::new(&wanted).unwrap();
        for subject in &subjects {
            let expected = rules.iter().any(|rule| rule.matches(subject));
            prop_assert_eq!(rights.allows(Verb::Subscribe, subject), expected, "{}", subject);
        }
        let matching = || subjects.iter().filter(|subject| pattern.matches(subject));
        let covers = rules.iter().any(|rule| matching().all(|subject| rule.matches(subject)));
        prop_assert_eq!(rights.allows(Verb::Subscribe, &wanted), covers);
        let overlaps = matching().any(|subject| rights.allows(Verb::Subscribe, subject));
        prop_assert_eq!(rights.overlaps(Verb::Subscribe, &wanted), overlaps);
    }
}

#[test]
fn roles_and_enforcement_decide_before_the_rules() {
    let reason = |policy: &Policy, who: &str| {
        let checked = policy.rights(&who.parse().unwrap()).check(Verb::Write, "k");
        checked.err().map(|denied| denied.cause)
    };
    let unenforced = Policy::new(define(&[grant("a read k")]), at(0));
    for (policy, of_client) in [
        (Policy::default(), None),
        (unenforced, None),
        (enforcing([grant("a read k")]), Some(Cause::NoRule)),
        (Policy::pending(), Some(Cause::Pending)),
    ] {
        assert_eq!(reason(&policy, "a:client"), of_client);
        assert_eq!((reason(&policy, "a:admin"), reason(&policy, "a:peer")), (None, None));
        assert_eq!(reason(&policy, "a:revoked"), Some(Cause::Revoked));
    }
}

#[test]
fn no_client_changes_the_audit_topic_and_only_its_own_rule_reads_it() {
    let rules = ["* append *", "* manage _zmesh.audit", "* consume *", "b consume _zmesh.audit"];
    let policy = enforcing(rules.map(grant));
    let unenforced = define(&rules.map(grant));
    for policy in [&policy, &Policy::new(unenforced, at(0))] {
        for verb in [Verb::Append, Verb::Manage] {
            let denied = policy.rights(&client("b")).check(verb, AUDIT_TOPIC).unwrap_err();
            assert_eq!(denied.cause, Cause::Reserved);
        }
    }
    let reads = |who| policy.rights(&client(who)).allows(Verb::Consume, AUDIT_TOPIC);
    assert_eq!((reads("a"), reads("b")), (false, true));
}

#[test]
fn two_identities_together_have_what_both_have() {
    let policy = enforcing(["a read x/", "a read y/", "b read y/1", "b read z/"].map(grant));
    let both = policy.rights(&client("a")).and(&policy.rights(&client("b")));
    assert_eq!(both.parts(Verb::Read, b"", b""), [Span::prefix("y/1")]);
    let denied = |key| both.check(Verb::Read, key).err().map(|denied| denied.who);
    assert_eq!(["x/", "y/1", "z/"].map(denied), [Some(client("b")), None, Some(client("a"))]);
}

#[test]
fn a_token_works_until_it_or_its_identity_expires_and_its_hash_never_does() {
    let short = TokenHash::of(b"short");
    let long = TokenHash::of(b"long");
    let definition = define(&[
        Change::AddIdentity(
            name("a"),
            Account { until: Some(at(20)), ..Account::new(Role::Client) },
        ),
        Change::AddToken(name("a"), short, Token::new(Some(at(10)))),
        Change::AddToken(name("a"), long, Token::default()),
    ]);
    assert_eq!(Definition::decode(&definition.encode()).as_ref(), Ok(&definition));
    for (now, valid, next) in [(9, 2, Some(10)), (10, 1, Some(20)), (20, 0, None)] {
        let policy = Policy::new(definition.clone(), at(now));
        let tokens = [&b"short"[..], b"long", long.as_bytes(), long.to_string().as_bytes()]
            .map(<[u8]>::to_vec);
        assert_eq!(tokens.iter().filter_map(|it| policy.identify_token(it)).count(), valid);
        assert_eq!(policy.next_expiry(), next.map(at));
    }
}

#[test]
fn changes_apply_together_or_not_at_all_and_a_revoked_key_stays_revoked() {
    let first = define(&[add("a", Role::Client, 1)]);
    let change = |from: &Definition, changes: &[Change]| from.changed(changes, at(0));
    assert_eq!(change(&first, &[add("a", Role::Client, 1)]).unwrap().revision, 1, "no change");
    assert_eq!(change(&first, &[grant("a read k"), Change::Expect(0)]), Err(Rejected::Conflict(1)));
    assert!(matches!(change(&first, &[add("b", Role::Admin, 1)]), Err(Rejected::Invalid(_))));
    let removed = change(&first, &[Change::RemoveIdentity(name("a"))]).unwrap();
    assert_eq!(
        first.differences(&removed),
        ["remove identity a".to_owned(), format!("revoke key {}", key(1))]
    );
    assert!(matches!(change(&removed, &[add("a", Role::Client, 1)]), Err(Rejected::Invalid(_))));
    let owner = Policy::new(removed, at(0)).identify_key(&key(1));
    assert_eq!(owner.map(|owner| owner.role()), Some(Role::Revoked));
}

#[test]
fn a_backup_neither_locks_out_nor_undoes_a_revocation() {
    let backup = define(&[
        add("ops", Role::Client, 1),
        add("app", Role::Client, 2),
        add("leaked", Role::Client, 3),
        Change::RevokeKey(key(4)),
        Change::Enforce(true),
    ]);
    let current = define(&[add("ops", Role::Admin, 4), Change::RevokeKey(key(3))]);
    let restored = current.changed(&[Change::Replace(current.with_backup(&backup))], at(0));
    let policy = Policy::new(restored.unwrap(), at(0));
    let roles = [1, 2, 3, 4].map(|number| policy.identify_key(&key(number)).map(|it| it.role()));
    assert_eq!(roles, [None, Some(Role::Client), Some(Role::Revoked), Some(Role::Admin)]);
    assert!(policy.is_enforced());
}

#[test]
fn a_backup_adds_no_token_for_an_account_that_would_accept_it_only_later() {
    let named = Some(name("ops"));
    let guest = Some(key(2));
    let token = JoinToken { name: named, guest, ..JoinToken::new(key(1), Role::Admin) };
    let backup = define(&[Change::AddJoinToken(token)]);
    assert_eq!(Definition::default().with_backup(&backup).join_tokens.len(), 1);
    assert_eq!(define(&[add("ops", Role::Admin, 3)]).with_backup(&backup).join_tokens, []);
}

#[test]
fn a_bearer_token_keeps_an_earlier_join_token_valid_and_excludes_a_later_one() {
    let join = JoinToken {
        name: Some(name("a")),
        guest: Some(key(2)),
        ..JoinToken::new(key(1), Role::Client)
    };
    let join = Change::AddJoinToken(join);
    let add = Change::AddIdentity(name("a"), Account::new(Role::Client));
    let issue = Change::AddToken(name("a"), TokenHash::of(b"secret"), Token::default());
    for changes in
        [vec![join.clone(), issue.clone()], vec![join.clone(), add.clone(), issue.clone()]]
    {
        let policy = enforcing(changes);
        assert_eq!(Vec::from_iter(policy.guests()), [(key(2), client("a"))]);
        assert_eq!(policy.identify_token(b"secret"), Some(client("a")));
    }
    assert_eq!(define(&[add, issue]).changed(&[join], at(0)), Err(Rejected::Name(name("a"))));
}

#[test]
fn a_denied_operation_uses_up_no_other_rate_quota() {
    let quota = |scope, rate| Change::SetQuota(Quota::new(scope, None, NonZeroU32::new(rate)));
    let policy = enforcing([
        grant("* write *"),
        quota(Scope::Identity(Who::anyone()), 100),
        quota(Scope::Identity("slow".parse().unwrap()), 2),
        quota(Scope::Prefix("hot/".to_owned()), 10),
    ]);
    let mut meter = Meter::default();
    let mut admitted = |seconds, who, key: &str| {
        let now = Time::from_start(Duration::from_secs(seconds));
        let rights = policy.rights(&client(who));
        (0..500).filter(|_| meter.charge(now, &rights, &[(Verb::Write, key)]).is_ok()).count()
    };
    assert_eq!(admitted(1, "slow", "hot/a"), 2);
    assert_eq!(admitted(1, "fast", "hot/b"), 8);
    assert_eq!(admitted(1, "fast", "cold"), 92);
    assert_eq!(admitted(2, "slow", "cold"), 2);
}

#[test]
fn the_bytes_of_an_identity_are_those_of_the_keys_that_it_may_write() {
    let quota = |scope, bytes| Change::SetQuota(Quota::new(scope, Some(bytes), None));
    let policy = enforcing([
        grant("a write x/"),
        grant("* write y/"),
        quota(Scope::Identity("a*".parse().unwrap()), 10),
        quota(Scope::Prefix("y/".to_owned()), 20),
    ]);
    let rights = policy.rights(&client("a"));
    let quotas =
        Vec::from_iter(rights.byte_quotas(b"y/1").map(|it| (it.bytes_max, it.spans.len())));
    assert_eq!(quotas, [(10, 2), (20, 1)]);
    assert_eq!(policy.rights(&client("b")).byte_quotas(b"x/1").count(), 0);
}

#[test]
fn malformed_rules_and_unknown_fields_are_rejected() {
    for rule in [
        "a read",
        "a read ",
        "a*b read k",
        "a take k",
        "a read a*b",
        "a call a.>.b",
        "a append a/b",
    ] {
        assert!(rule.parse::<Rule>().is_err(), "{rule}");
    }
    assert_eq!("a read k".parse::<Rule>(), "a read k*".parse());
    assert!(Definition::decode(br#"{"enforce": true}"#).is_err());
}
