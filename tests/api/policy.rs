//! The access policy in the store: who may change it, how nodes follow it, its audit topic, and what
//! dumps and mirrors do with it.
#![cfg(feature = "testing")]

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use zmesh::access::{Account, Cause, Change, Denied, JoinToken, Verb};
use zmesh::dump::{Export, Import, Reader};
use zmesh::host::Host;
use zmesh::keys::{AllowList, KeyPair, Role};
use zmesh::kv::{Kv, Limits};
use zmesh::log::{Log, ReadLimits, Record};
use zmesh::mirror::{Mirror, What};
use zmesh::replica::ReplicaSettings;
use zmesh::route::Filter;
use zmesh::testing::TestCluster;
use zmesh::{Builder, ErrorCode, Node};
use zmesh_node::access::AuditEvent;
use zmesh_node::internals::*;
use zmesh_protocol::access::AUDIT_TOPIC;
use zmesh_testkit::waiting::{DEADLINE, until};

fn keys(number: u8) -> KeyPair {
    KeyPair::from_secret(&[number; 32]).unwrap()
}

fn grant(rule: &str) -> Change {
    Change::Grant(rule.parse().unwrap())
}

fn add(name: &str, role: Role, key: u8) -> Change {
    let mut account = Account::new(role);
    account.keys.insert(keys(key).public());
    Change::AddIdentity(name.parse().unwrap(), account)
}

async fn change(node: &Node, changes: impl IntoIterator<Item = Change>) -> u64 {
    node.access().with_timeout(DEADLINE).change(changes).await.unwrap()
}

async fn applies(node: &Node, revision: u64) {
    let what = format!("{} applies revision {revision}", node.id());
    until(&what, async || (node.access().policy().revision() == revision).then_some(())).await;
}

fn listening(name: &str) -> Builder {
    Node::builder(name).bind("tcp://127.0.0.1:0")
}

/// The only member of a cluster with keys. Its allow-list is empty.
async fn keyed_member(dir: &Path) -> (Node, Host) {
    let node = listening("n1").keys(keys(1)).allow(AllowList::default()).start().unwrap();
    let host = Host::start(&node, &ReplicaSettings::new(dir, vec![node.id().clone()]), 1).unwrap();
    host.store().ready(DEADLINE).await.unwrap();
    (node, host)
}

async fn keyed_client(member: &Node, name: &str, key: u8) -> Node {
    let node = Node::builder(name).keys(keys(key)).connect(member.address().unwrap());
    let node = node.start().unwrap();
    node.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    node
}

async fn audited(log: &Log, what: &str, is_it: impl Fn(&AuditEvent) -> bool) {
    until(what, async || {
        let read = log.topic(AUDIT_TOPIC).read(0, ReadLimits::default()).await.ok()?;
        let event = |it: &zmesh::log::Stored| serde_json::from_slice(&it.record.value).unwrap();
        read.records.iter().map(event).find(|event| is_it(event))
    })
    .await;
}

async fn dump(export: Export) -> Vec<u8> {
    let mut text = Vec::new();
    export.write(&mut text, &mut |_, _, _| {}).await.unwrap();
    text
}

async fn restore(mut import: Import, text: &[u8]) -> Option<bool> {
    let counts = Reader::new(text).unwrap().check(&mut |_| {}).unwrap();
    import.check(|| Reader::new(text)).await.unwrap();
    import.run(Reader::new(text).unwrap(), counts, &mut |_, _, _| {}).await.unwrap();
    import.has_restored_policy()
}

#[tokio::test]
async fn only_an_administrator_changes_the_policy_or_its_audit_topic() {
    let dir = tempfile::tempdir().unwrap();
    let (member, _host) = keyed_member(dir.path()).await;
    applies(
        &member,
        change(&member, [add("app", Role::Client, 2), add("ops", Role::Admin, 3)]).await,
    )
    .await;
    let app = keyed_client(&member, "a", 2).await;
    let ops = keyed_client(&member, "o", 3).await;
    applies(&ops, 1).await;

    let refused = app.access().change([grant("app write *")]).await.unwrap_err();
    assert_eq!(refused.code(), ErrorCode::Refused, "{refused}");
    assert_eq!(change(&ops, [grant("app read *")]).await, 2);
    let log = Log::new(&ops).with_timeout(DEADLINE);
    audited(&log, "the change", |event| event.to_string() == "revision 2 by ops: grant app read *")
        .await;

    let topic = Log::new(&app).with_timeout(DEADLINE).topic(AUDIT_TOPIC);
    assert_eq!(topic.append(Record::new("{}")).await.unwrap_err().code(), ErrorCode::Refused);
    assert_eq!(topic.delete().await.unwrap_err().code(), ErrorCode::Refused);
    applies(&app, 2).await;
    let blamed = Denied::new("ops:admin".parse().unwrap(), Verb::Read, b"k", Cause::NoRule);
    app.access().denied(&blamed);
    audited(&log, "the client's report, in its own name", |event| {
        let AuditEvent::Denied(denial) = event else { return false };
        denial.denied == blamed && denial.reported_by == "app".parse().ok()
    })
    .await;
}

#[tokio::test]
async fn a_node_keeps_its_copy_and_refuses_clients_if_it_is_damaged() {
    let cluster = TestCluster::start(1).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("app.policy");
    let start = || Node::builder("app").policy_file(&file);
    let node = start().connect(cluster.node(0).address().unwrap()).start().unwrap();
    change(cluster.client(), [Change::Enforce(true)]).await;
    until("the copy", async || file.exists().then_some(())).await;
    node.stop().await;

    let policy = start().start().unwrap().access().policy();
    assert_eq!((policy.revision(), policy.is_enforced()), (1, true));
    std::fs::write(&file, "damaged").unwrap();
    let node = start().start().unwrap();
    assert!(node.access().policy().is_pending());
    node.connect(cluster.node(0).address().unwrap().clone()).unwrap();
    node.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    assert_eq!(node.access().policy().revision(), 1, "a request to a client would be refused");
}

#[tokio::test]
async fn a_node_gets_the_policy_without_a_quorum_and_from_a_snapshot() {
    let options = zmesh::replica::Options { snapshot_entries: 8, ..Default::default() };
    let mut cluster = TestCluster::builder(3).options(options).start().await.unwrap();
    change(cluster.client(), [grant("a read 0")]).await;
    cluster.stop(2).await;
    for number in 1..40 {
        change(cluster.client(), [grant(&format!("a read {number}"))]).await;
    }
    cluster.restart(2).await.unwrap();
    applies(cluster.node(2), 40).await;
    cluster.kill(0);
    cluster.kill(1);
    let late = Node::builder("late").connect(cluster.node(2).address().unwrap()).start().unwrap();
    applies(&late, 40).await;
}

#[tokio::test]
async fn a_site_behind_a_hub_follows_it_but_a_client_hub_admits_nobody() {
    let dir = tempfile::tempdir().unwrap();
    let (hub, _host) = keyed_member(dir.path()).await;
    applies(
        &hub,
        change(&hub, [add("gateway", Role::Client, 2), add("ops", Role::Admin, 4)]).await,
    )
    .await;
    let list = |lines: &[(&str, u8)]| -> AllowList {
        let line = |(entry, key): &(&str, u8)| format!("{entry} {}\n", keys(*key).public());
        lines.iter().map(line).collect::<String>().parse().unwrap()
    };
    let gateway =
        listening("gateway").keys(keys(2)).allow(list(&[("n1 client", 1), ("till peer", 3)]));
    let gateway = gateway.uplink(hub.address().unwrap()).start().unwrap();
    let till = listening("till").keys(keys(3)).allow(list(&[("gateway peer", 2)]));
    let till = till.connect(gateway.address().unwrap()).start().unwrap();
    applies(&till, 1).await;

    applies(&till, change(&hub, [Change::Enforce(true)]).await).await;
    let policy = till.access().policy();
    assert_eq!((policy.is_enforced(), policy.identify_key(&keys(4).public())), (true, None));
}

#[tokio::test]
async fn a_token_follows_the_clock_of_the_cluster_on_every_node_and_in_both_directions() {
    const DAY_MS: i64 = 86_400_000;
    let dir = tempfile::tempdir().unwrap();
    let start = Duration::from_secs(1 << 31);
    let [wall, wrong] = [start, 2 * start].map(zmesh_base::Wall::set_by_hand);
    let member = listening("n1").wall(wall.clone()).start().unwrap();
    let settings = ReplicaSettings::new(dir.path(), vec![member.id().clone()]);
    let host = Host::start(&member, &settings, 1).unwrap();
    host.store().ready(DEADLINE).await.unwrap();
    let port = Node::builder("port").wall(wrong).connect(member.address().unwrap());
    let port = port.start().unwrap();
    let access = member.access().with_timeout(DEADLINE);
    change(&member, [add("app", Role::Client, 2)]).await;
    let tomorrow: SystemTime = UNIX_EPOCH + start + Duration::from_secs(86_400);
    let token = access.issue_token("app".parse().unwrap(), Some(tomorrow)).await.unwrap();
    let becomes = async |is_valid: bool| {
        let agrees = |node: &Node| {
            node.access().policy().identify_token(token.as_bytes()).is_some() == is_valid
        };
        until("both nodes agree", async || (agrees(&member) && agrees(&port)).then_some(())).await;
    };
    becomes(true).await;

    wall.jump(2 * DAY_MS);
    becomes(false).await;
    applies(&port, change(&member, [grant("app read k")]).await).await;
    wall.jump(-2 * DAY_MS);
    becomes(true).await;
}

#[tokio::test]
async fn the_policy_changes_in_a_full_store() {
    let cluster = TestCluster::start(1).await.unwrap();
    let kv = cluster.kv().with_timeout(DEADLINE);
    kv.limits(Limits { bytes_max: 1, ..Limits::default() }).await.unwrap();
    assert_eq!(kv.set("k", "v").await.unwrap_err().code(), ErrorCode::QuotaExceeded);
    assert_eq!(change(cluster.client(), [grant("a read k")]).await, 1);
}

#[tokio::test]
async fn a_restore_adds_the_policy_and_nodes_follow_the_new_cluster() {
    let start = || TestCluster::builder(1).log_groups(1).start();
    let mut source = start().await.unwrap();
    let target = start().await.unwrap();
    for number in 0..5 {
        change(source.client(), [grant(&format!("app read {number}")), Change::Enforce(true)])
            .await;
    }
    source.kv().with_timeout(DEADLINE).set("k", "v").await.unwrap();
    audited(&source.log(), "the source's changes", |_| true).await;
    let node = Node::builder("app").connect(source.node(0).address().unwrap()).start().unwrap();
    applies(&node, 5).await;
    let export = || Export::new(source.client(), "zmesh");
    let full = dump(export()).await;
    let keys_only = dump(export().keys_only()).await;
    source.stop(0).await;

    change(target.client(), [add("ops", Role::Admin, 3)]).await;
    audited(&target.log(), "the target's change", |_| true).await;
    assert_eq!(restore(Import::new(target.client()), &full).await, Some(true));
    node.connect(target.node(0).address().unwrap().clone()).unwrap();
    applies(&node, 2).await;
    let policy = node.access().policy();
    assert!(policy.is_enforced() && policy.identity("ops").is_some());
    assert_eq!(policy.definition().rules.len(), 5);

    change(target.client(), [Change::Withdraw("app read 0".parse().unwrap())]).await;
    assert_eq!(restore(Import::new(target.client()).merge(), &full).await, Some(false));
    assert_eq!(restore(Import::new(target.client()).merge(), &keys_only).await, None);
    assert_eq!(target.client().access().read().await.unwrap().rules.len(), 4);
}

#[tokio::test]
async fn a_merge_restores_the_policy_without_join_tokens_if_the_cluster_has_no_rules() {
    let start = || TestCluster::builder(1).log_groups(1).start();
    let source = start().await.unwrap();
    let target = start().await.unwrap();
    let token = Change::AddJoinToken(JoinToken::new(keys(5).public(), Role::Peer));
    change(source.client(), [add("app", Role::Client, 2), token, Change::Enforce(true)]).await;
    let full = dump(Export::new(source.client(), "zmesh")).await;
    target.kv().with_timeout(DEADLINE).set("smoke", "test").await.unwrap();

    assert_eq!(restore(Import::new(target.client()).merge(), &full).await, Some(true));
    let policy = target.client().access().read().await.unwrap();
    assert_eq!((policy.enforced, policy.identities.len(), policy.join_tokens.len()), (true, 1, 0));
}

#[tokio::test]
async fn a_mirror_copies_keys_and_not_the_policy() {
    let source = TestCluster::start(1).await.unwrap();
    let target = TestCluster::start(1).await.unwrap();
    change(source.client(), [Change::Enforce(true)]).await;
    source.kv().with_timeout(DEADLINE).set("k", "v").await.unwrap();
    let mirror = Mirror::new(source.client(), target.client(), What::Keys("k".to_owned()));
    let kv = Kv::new(target.client());
    tokio::select! {
        error = mirror.run() => panic!("{error}"),
        _ = until("the key", async || kv.get("k").await.ok()?) => {}
    }
    assert_eq!(target.client().access().read().await.unwrap().revision, 0);
}
