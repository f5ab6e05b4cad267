//! Keys, transactions, lists, watches, leases, sessions and dumps.

use std::io::Read;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use zmesh::access::{Account, Change};
use zmesh::dump::Export;
use zmesh::host::Host;
use zmesh::keys::{AllowList, KeyPair, Role};
use zmesh::kv::{Condition, KeyRange, Kv, Limits, Operation, Selection};
use zmesh::replica::session::{IdempotencyKey, Inquiry};
use zmesh::replica::{
    Acks, AppliedLog, Client, CommandId, Effects, Image, InvalidSnapshot, Machine, ReplicaSettings,
};
use zmesh::route::Filter;
use zmesh::testing::TestCluster;
use zmesh::{ErrorCode, Node};
use zmesh_client::internals::*;
use zmesh_commands::kv::table::{ClearKey, SetKey};
use zmesh_protocol::codec::Row;
use zmesh_protocol::replica::submission::{Outcome, SessionError, Submission};
use zmesh_replica::{FEATURE_LEVEL, Sessions, image_bytes};
use zmesh_testkit::waiting::{DEADLINE, until};

use super::{Site, client, denied, redis};
use zmesh_mesh::internals::*;

const APP: &str = "app read app/; app write app/";
const TTL: Duration = Duration::from_secs(600);

async fn names(kv: &Kv, is_reverse: bool) -> Vec<Bytes> {
    let list = kv.list(KeyRange::all()).limit(1);
    let mut pages = if is_reverse { list.reverse() } else { list }.pages();
    let mut names = Vec::new();
    while let Some(page) = pages.next().await.unwrap() {
        assert!(page.next.as_ref().is_none_or(|next| !next.starts_with(b"b/")), "{page:?}");
        names.extend(page.entries.into_iter().map(|entry| entry.key));
    }
    names
}

#[tokio::test]
async fn operations_that_share_a_request_are_checked_one_by_one() {
    let site = Site::start(APP).await;
    site.kv.set("secret", "1").await.unwrap();
    let kv = site.kv("app");
    let key = |number: usize| if number % 3 == 1 { "secret" } else { "app/a" };
    let mut indexes = Vec::new();
    for _ in 0..3 {
        let writes = join_all((0..60).map(|it| kv.set(key(it), "2").into_future())).await;
        let reads = join_all((0..60).map(|it| kv.get(key(it)).into_future())).await;
        for (number, (write, read)) in writes.into_iter().zip(reads).enumerate() {
            if key(number) == "secret" {
                denied(write);
                denied(read);
            } else {
                indexes.push(write.unwrap().index);
                assert_eq!(read.unwrap().unwrap().value, "2");
            }
        }
    }
    assert!(indexes.windows(2).any(|pair| pair[0] == pair[1]), "nothing was merged");
    assert_eq!(site.kv.get("secret").await.unwrap().unwrap().value, "1");
    assert_eq!(site.kv.get("app/a").await.unwrap().unwrap().version, 120);
}

#[tokio::test]
async fn every_way_to_the_leader_is_checked() {
    let site = Site::of(TestCluster::builder(3), APP).await;
    let leader = site.cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    site.kv.set("secret", "1").await.unwrap();
    let local = |at| Kv::local(site.cluster.node(at), site.cluster.replica(at));
    let forwarded = site.cluster.kv_through(follower).await.unwrap();
    for kv in [site.kv.clone(), forwarded, local(leader), local(follower)] {
        let kv = kv.with_timeout(DEADLINE).on_behalf_of(client("app"));
        // More writes than have names, so that denials also use up sequence numbers of a session.
        for _ in 0..6 {
            denied(kv.set("secret", "2").await);
            kv.set("app/a", "1").await.unwrap();
        }
        drop(kv.clone().with_acks(Acks::None).set("secret", "3").await);
        denied(kv.clone().with_acks(Acks::Leader).clear("secret").await);
        denied(kv.get("secret").await);
        denied(kv.get("secret").at_least(1).await);
        denied(kv.get_stale(site.cluster.id(follower), "secret").await);
        assert_eq!(names(&kv, false).await, ["app/a"]);
    }
    assert_eq!(site.kv.get("secret").await.unwrap().unwrap().value, "1");
}

#[tokio::test]
async fn one_denied_key_fails_a_whole_batch() {
    let site = Site::start(APP).await;
    let kv = site.kv("app");
    kv.set_many([("app/a", "1"), ("app/b", "1")]).await.unwrap();
    denied(kv.set_many([("app/a", "2"), ("secret", "2")]).await);
    denied(kv.set_many([("app/a", "2"), ("secret", "2")]).ttl(TTL).await);
    denied(kv.clear_many(["app/a", "secret"]).await);
    let read = || kv.get_many(["app/a", "secret"]);
    denied(read().await);
    denied(read().at_least(1).await);
    denied(read().stale(site.cluster.id(0)).await);
    assert_eq!(kv.get_many(["app/a", "app/b"]).decode().await, Ok(vec![Some(1_u8); 2]));
}

/// The follower's policy is out of date, so only the leader can deny.
#[tokio::test]
async fn the_leader_checks_a_forwarded_operation_again() {
    let site = Site::of(TestCluster::builder(3), APP).await;
    let follower = (site.cluster.leader().await.unwrap() + 1) % 3;
    let kv = site.cluster.kv_through(follower).await.unwrap().on_behalf_of(client("app"));
    site.cluster.node(follower).set_policy(Default::default());
    drop(kv.clone().with_acks(Acks::None).set("secret", "1").await);
    denied(kv.set("secret", "2").await);
    denied(kv.get("secret").await);
    assert_eq!(site.kv.get("secret").await.unwrap(), None);
}

#[tokio::test]
async fn a_key_has_the_rights_of_its_identity_and_cannot_name_a_better_one() {
    let dir = tempfile::tempdir().unwrap();
    let keys = |n| KeyPair::from_secret(&[n; 32]).unwrap();
    let member = Node::builder("n1").bind("tcp://127.0.0.1:0").keys(keys(1));
    let member = member.allow(AllowList::default()).start().unwrap();
    let settings = ReplicaSettings::new(dir.path(), vec![member.id().clone()]);
    let _host = Host::start(&member, &settings, 0).unwrap();
    let mut account = Account::new(Role::Client);
    account.keys.insert(keys(2).public());
    let rules = ["app write app/", "app read app/", "all write *", "all read *"];
    let changes = rules.map(|rule| Change::Grant(rule.parse().unwrap()));
    let more = [Change::AddIdentity("app".parse().unwrap(), account), Change::Enforce(true)];
    let access = member.access().with_timeout(DEADLINE);
    access.change(changes.into_iter().chain(more)).await.unwrap();
    until("the policy", async || access.policy().is_enforced().then_some(())).await;
    Kv::new(&member).set("secret", "1").await.unwrap();

    let node = Node::builder("all").keys(keys(2)).connect(member.address().unwrap());
    let node = node.start().unwrap();
    node.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    let kv = Kv::new(&node).with_timeout(DEADLINE);
    for kv in [kv.on_behalf_of(client("all")), kv.on_behalf_of("x:admin".parse().unwrap()), kv] {
        denied(kv.set("secret", "2").await);
        let listed = kv.list(KeyRange::all()).await.map(|page| page.entries).unwrap_or_default();
        assert!(listed.is_empty(), "{listed:?}");
    }
    Kv::new(&node).set("app/a", "1").await.unwrap();
}

#[tokio::test]
async fn conditions_and_returned_values_are_reads() {
    let site = Site::start("app write app/; app read public/").await;
    let kv = site.kv("app");
    kv.set("app/a", "1").ttl(TTL).await.unwrap();
    kv.txn().when(Condition::absent("public/a")).then(Operation::clear("app/b")).await.unwrap();
    kv.txn().then_clear_all(KeyRange::prefix("app/b")).await.unwrap();
    denied(kv.set("app/a", "2").if_absent().await);
    denied(kv.set("app/a", "2").with_previous().await);
    denied(kv.add("app/a", 0).await);
    denied(kv.history("app/a", 0, 10).await);
    denied(kv.txn().otherwise(Operation::set("public/a", "1")).await);
    denied(kv.txn().then(Operation::List { selection: Selection::of(KeyRange::all()) }).await);
    denied(kv.txn().then(Operation::ClearRange { range: KeyRange::prefix("app") }).await);
    denied(kv.txn().then_clear_all(KeyRange::all()).await);
}

#[tokio::test]
async fn no_rule_reaches_the_rows_and_settings_of_the_store() {
    let site = Site::start("all read *; all write *; marker write _mirror/").await;
    let kv = site.kv("all");
    let row = &b"\xffredis/oq"[..];
    kv.set("a", "1").await.unwrap();
    let set = SetKey { key: row.into(), value: "1".into() };
    denied(kv.client().command(set.request().unwrap()).await);
    denied(kv.rows().get(row).await);
    denied(kv.rows().list(KeyRange::all()).await);
    denied(kv.limits(Limits::default()).await);
    denied(kv.compact(1).await);
    denied(kv.client().number_above(1 << 40).await);
    for unknown in [&[22][..], &[30, 0, 0, 0, 0, 2, b'a'], &[200]] {
        denied(kv.client().command(Bytes::from_static(unknown)).await);
        denied(kv.client().query(Bytes::from_static(unknown)).await);
    }
    denied(site.kv("marker").set("_mirror/keys/a", "").await);
}

#[tokio::test]
async fn lists_and_watches_show_only_readable_keys_and_end_with_the_right() {
    let site = Site::start("app read a/; app read c/").await;
    let kv = site.kv("app");
    let mut watch = kv.watch(KeyRange::all()).await.unwrap();
    for key in ["a/1", "b/1", "b/2", "c/1", "d"] {
        site.kv.set(key, "").await.unwrap();
    }
    assert_eq!(names(&kv, false).await, ["a/1", "c/1"]);
    assert_eq!(names(&kv, true).await, ["c/1", "a/1"]);
    assert_eq!(kv.count(KeyRange::all()).await.unwrap(), 2);
    denied(kv.list(KeyRange::prefix("b/")).await);
    assert_eq!(watch.next().await.unwrap().key, "a/1");
    assert_eq!(watch.next().await.unwrap().key, "c/1");

    let narrow = async {
        site.withdraw("app read a/").await;
        site.kv.set("a/2", "").await.unwrap();
        site.kv.set("c/2", "").await.unwrap();
    };
    assert_eq!(tokio::join!(watch.next(), narrow).0.unwrap().key, "c/2");
    // The long poll would last almost for the whole timeout.
    let ended = tokio::time::timeout(DEADLINE / 2, watch.next());
    denied(tokio::join!(ended, site.withdraw("app read c/")).0.unwrap());
}

#[tokio::test]
async fn a_lease_belongs_to_its_identity_even_after_a_restart() {
    let rules = "* read app/; * write app/; app read _lock/app/; app write _lock/app/";
    let mut site = Site::start(rules).await;
    let lease = site.kv("app").grant(TTL).await.unwrap().id;
    site.kv("app").set("app/a", "1").lease(lease).await.unwrap();
    let of_admin = site.kv.grant(TTL).await.unwrap().id;
    site.kv.set("secret", "1").lease(of_admin).await.unwrap();
    site.cluster.stop(0).await;
    site.cluster.restart(0).await.unwrap();
    site.cluster.wait_healthy(DEADLINE).await.unwrap();
    site.change([Change::Enforce(true)]).await;

    let app = site.kv("app");
    let other = site.kv("other");
    for (kv, lease) in [(&other, lease), (&app, of_admin)] {
        let attached = kv.set("app/b", "1").lease(lease).await.map(drop);
        for result in
            [kv.keep_alive(lease).await.map(drop), kv.revoke(lease).await.map(drop), attached]
        {
            assert_eq!(result.unwrap_err().code(), ErrorCode::LeaseNotFound);
        }
    }
    assert_eq!(other.leases(0, 10).await.unwrap(), []);
    assert_eq!(app.leases(0, 10).await.unwrap().len(), 1);
    app.keep_alive(lease).await.unwrap();
    app.revoke(lease).await.unwrap();

    let guard = app.lock("app/leader", TTL).await.unwrap();
    denied(other.clear(guard.fence().key.clone()).await);
    denied(other.try_lock("app/leader", TTL).await);
    let lost = tokio::time::timeout(DEADLINE / 2, guard.lost());
    tokio::join!(lost, site.withdraw("app read _lock/app/")).0.unwrap();
}

#[cfg(feature = "document")]
#[tokio::test]
async fn a_document_needs_the_rights_to_its_keys_and_ends_with_them() {
    let rules = "app read _document/plan; app read _document.changes/plan/; \
                 app write _document/plan; app write _document.changes/plan/";
    let site = Site::start(rules).await;
    let documents = zmesh::document::Documents::over(site.kv("app"));
    denied(documents.open("other").await);
    let plan = documents.open("plan").await.unwrap();
    plan.set(&1).await.unwrap();
    let mut changes = plan.changes();
    let ended = tokio::time::timeout(DEADLINE, changes.next());
    denied(tokio::join!(ended, site.withdraw("app read _document.changes/plan/")).0.unwrap());
    denied(plan.view());
}

#[tokio::test]
async fn an_idempotency_key_is_separate_for_each_identity() {
    let site = Site::start("* read n; * write n").await;
    let key = IdempotencyKey::new(7, 7);
    for (name, count) in [("a", 1), ("b", 2), ("a", 1), ("b", 2)] {
        assert_eq!(site.kv(name).once(key).add("n", 1).await.unwrap(), count);
    }
}

#[tokio::test]
async fn a_session_does_not_exist_for_another_identity() {
    let site = Site::start("* write k").await;
    let own = site.kv("a");
    let other = site.kv("b");
    for _ in 0..8 {
        own.set("k", "").await.unwrap();
    }
    let index = own.set("k", "").await.unwrap().index;
    let mut found = 0;
    for session in 1..index {
        let id = CommandId { session, serial: 1 };
        found += usize::from(matches!(own.inquire(id).await.unwrap(), Inquiry::Done { .. }));
        assert_eq!(other.inquire(id).await.unwrap(), Inquiry::Expired);
    }
    assert_eq!(found, 1);
}

#[test]
fn owners_of_sessions_and_names_are_in_the_snapshot() {
    use zmesh_replica::StateMachine;

    let command = ClearKey { key: "k".into() }.request().unwrap();
    let numbered = |session, serial| Submission::Numbered {
        id: CommandId { session, serial },
        lowest: 0,
        command: command.clone(),
    };
    let apply = |machine: &mut Sessions<Echo>, index, owner: u64, submission: Submission| {
        let owned = [&[9][..], &owner.to_le_bytes(), &submission.encode()].concat().into();
        Outcome::decode(&machine.apply(index, &owned, &mut Effects::at_level(FEATURE_LEVEL)))
            .unwrap()
    };
    let mut first = Sessions::new(Echo);
    let mut second = Sessions::new(Echo);
    apply(&mut first, 1, 5, Submission::Open { idle: TTL });
    let kept = apply(&mut first, 2, 5, numbered(1, 1));
    let named = numbered(1 << 63, 1 << 63);
    let of_name = apply(&mut first, 3, 5, named.clone());
    second.restore(&mut &image_bytes(first.snapshot())[..]).unwrap();
    assert_eq!(first, second);
    assert_eq!(apply(&mut second, 4, 6, numbered(1, 1)), Outcome::Refused(SessionError::Expired));
    apply(&mut second, 5, 6, Submission::End { session: 1 });
    assert_eq!(apply(&mut second, 6, 5, numbered(1, 1)), kept);
    assert_ne!(apply(&mut second, 7, 6, named.clone()), of_name);
    assert_eq!(apply(&mut second, 8, 5, named), of_name);
}

#[tokio::test]
async fn a_dump_has_all_that_it_was_asked_for_or_fails() {
    let site = Site::start("app read app/; all read *; all consume *").await;
    redis(&site.kv, "set app/a visible; rpush app/l element; rpush secret hidden").await;
    let dump = async |name: &str, range: Option<KeyRange>| {
        let export = Export::new(&site.cluster.client().on_behalf_of(client(name)), "zmesh");
        let export = range.map_or_else(|| export.clone(), |range| export.clone().range(range));
        let mut text = Vec::new();
        let written = export.write(&mut text, &mut |_, _, _| {}).await;
        written.map(|_| String::from_utf8(text).unwrap())
    };
    let own = dump("app", Some(KeyRange::prefix("app/"))).await.unwrap();
    assert!(own.contains("visible") && own.contains("element") && !own.contains("hidden"), "{own}");
    assert!(dump("all", Some(KeyRange::all())).await.unwrap().contains("hidden"));
    denied(dump("app", Some(KeyRange::all())).await);
    denied(dump("all", None).await);
    let elements = site.kv("app").rows().list(KeyRange::prefix(&b"\xffredis/e"[..])).await.unwrap();
    assert_eq!(Vec::from_iter(elements.entries.into_iter().map(|it| it.value)), ["element"]);
}

#[derive(Clone, Debug, Eq, PartialEq)]
struct Echo;

impl Machine for Echo {
    fn apply(&mut self, _: u64, command: &Bytes, _: &mut Effects) -> Bytes {
        command.clone()
    }

    fn query(&self, query: &Bytes, _: &dyn AppliedLog) -> Bytes {
        query.clone()
    }

    fn snapshot(&self) -> Image {
        Box::new(|_| Ok(()))
    }

    fn restore(&mut self, _: &mut dyn Read) -> Result<(), InvalidSnapshot> {
        Ok(())
    }
}

#[tokio::test]
async fn an_own_state_machine_needs_the_right_to_call_its_service() {
    let site = Site::of(TestCluster::builder(1).service("echo", || Echo), "app call echo").await;
    let echo = Client::new(site.cluster.client(), "echo").with_timeout(DEADLINE);
    echo.query("x".into()).await.unwrap();
    until("the level", async || (echo.agreed_level() == FEATURE_LEVEL).then_some(())).await;
    let app = echo.on_behalf_of(client("app"));
    let other = echo.on_behalf_of(client("other"));
    assert_eq!(app.command("x".into()).await.unwrap().1.response, "x");
    app.query("x".into()).await.unwrap();
    denied(other.command("x".into()).await);
    denied(other.query("x".into()).await);
}

#[tokio::test]
async fn a_status_shows_only_the_subjects_that_its_reader_may_use() {
    let site = Site::start("red call red.>").await;
    let server = site.cluster.node(0);
    for subject in ["blue.a", "red.a"] {
        server.on(subject).request_raw(|_| async { Ok(Bytes::new()) }).unwrap();
    }
    let own = zmesh_node::status::overview(site.cluster.client(), server.id(), DEADLINE);
    let all = own.await.unwrap();
    let rights = server.access().policy().rights(&client("red"));
    assert_eq!(all.served, ["blue.a", "red.a"]);
    assert_eq!(all.seen_with(&rights).served, ["red.a"]);
}
