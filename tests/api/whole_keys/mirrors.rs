//! Mirrors of collections, expiring keys and leased keys.

use std::time::Duration;

use tokio::task::JoinHandle;
use zmesh::kv::{KeyRange, Limits, Operation, Revision};
use zmesh::mirror::{self, Mirror, MirrorError, What};
use zmesh_commands::kv::KEY_BYTES_MAX;
use zmesh_testkit::waiting::{DEADLINE, until};

use super::{EVERY_TYPE, READ_EVERY_TYPE, Store};

fn what() -> What {
    What::Keys("app:".to_owned())
}

fn mirror(source: &Store, target: &Store) -> Mirror {
    Mirror::new(source.cluster.client(), target.cluster.client(), what())
}

fn run(mirror: Mirror) -> JoinHandle<MirrorError> {
    tokio::spawn(async move { mirror.run().await })
}

/// Waits until the mirror has copied every earlier write.
async fn catch_up(source: &Store, target: &Store) {
    let revision = source.kv.set("app:~", "sync").await.unwrap().revision;
    let copied = async || mirror::get(&target.kv, "app:~").await.unwrap()?.1;
    until("the copy", async || copied().await.filter(|it| it.number == revision)).await;
}

async fn assert_copied(source: &Store, target: &Store, step: &str) {
    catch_up(source, target).await;
    assert!(target.content().await == source.content().await, "different after {step}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mirror_follows_every_type() {
    let source = Store::start().await;
    let target = Store::start().await;
    source.redis(EVERY_TYPE).await;
    let running = run(mirror(&source, &target));
    assert_copied(&source, &target, "the first copy").await;
    let longest = format!("app:{}", "k".repeat(KEY_BYTES_MAX - 4));
    let [set, append] = [format!("SET {longest} v EX 900"), format!("APPEND {longest} more")];
    for step in [
        set.as_str(),
        &append,
        "APPEND app:token more; EXPIRE app:plain 900; PERSIST app:user",
        "HSET app:user city Rome; HDEL app:user age; RPOP app:jobs; LPUSH app:jobs 4",
        "ZADD app:board 7 ann; SREM app:admins bob; PERSIST app:token",
        "XREADGROUP GROUP g d STREAMS app:events >",
        "XACK app:events g 1-1",
        "RENAME app:events app:a; SADD out x y; RENAME out app:in",
        "XACK app:a g 2-1",
        "RENAME app:a app:events; RENAME app:in out; SET app:in string",
        "DEL app:in; RPUSH app:in list; DEL app:plain",
    ] {
        source.redis(step).await;
        assert_copied(&source, &target, step).await;
    }
    assert_eq!(target.redis(READ_EVERY_TYPE).await, source.redis(READ_EVERY_TYPE).await);
    let entry = source.kv.get("app:token").await.unwrap().unwrap();
    let copy = mirror::get(&target.kv, "app:token").await.unwrap().unwrap();
    assert_eq!(copy.1.map(|it| it.number), Some(entry.revision));
    running.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_collections_are_copied_and_trimmed() {
    let source = Store::start().await;
    let target = Store::start().await;
    let running = run(mirror(&source, &target));
    catch_up(&source, &target).await;
    source.fill("ZADD out", 6_000, |number| format!("{number} m{number}")).await;
    source.fill("RPUSH app:list", 6_000, |number| number.to_string()).await;
    for step in [
        "RENAME out app:set",
        "ZREMRANGEBYSCORE app:set 10 5900; ZADD app:set 20 m20 30 m5000 1 m40",
        "LTRIM app:list 5900 -1; LPUSH app:list a b",
    ] {
        source.redis(step).await;
        assert_copied(&source, &target, step).await;
    }
    let read = "ZCARD app:set; ZRANGE app:set 0 -1 WITHSCORES; LRANGE app:list 0 -1";
    assert_eq!(target.redis(read).await, source.redis(read).await);
    running.abort();
}

/// The target expires keys by itself, and may do so before it learns of a renewal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_that_only_the_target_has_lost_is_copied_again() {
    let source = Store::start().await;
    let target = Store::start().await;
    source.redis(EVERY_TYPE).await;
    let revision = source.kv.state().await.unwrap().revision;
    let position = Revision { cluster: source.kv.client().cluster(), number: revision };
    let mark = format!(r#"{{"position":"{position}","end":0,"told":0,"is_whole":true}}"#);
    target.kv.set("_mirror/keys/app:", mark).await.unwrap();
    source.redis("PERSIST app:token; PERSIST app:user").await;
    let running = run(mirror(&source, &target));
    catch_up(&source, &target).await;
    let read = "GET app:token; HGETALL app:user; TTL app:user";
    assert_eq!(target.redis(read).await, source.redis(read).await);
    running.abort();
}

/// Earlier releases copied only the strings of a prefix, without their expiry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_by_an_earlier_release_is_completed() {
    let source = Store::start().await;
    let target = Store::start().await;
    source.redis(EVERY_TYPE).await;
    let revision = source.kv.state().await.unwrap().revision;
    let position = Revision { cluster: source.kv.client().cluster(), number: revision };
    let mark = format!(r#"{{"position":"{position}","end":0,"told":0}}"#);
    let txn = target.kv.txn().then(Operation::set("_mirror/keys/app:", mark));
    txn.then(Operation::set("app:token", "t")).await.unwrap();
    let running = run(mirror(&source, &target));
    assert_copied(&source, &target, "the takeover").await;
    running.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leased_keys_expire_once_the_mirror_has_ended() {
    let source = Store::start().await;
    let target = Store::start().await;
    let ttl = Duration::from_secs(600);
    let lease = source.kv.grant(ttl).await.unwrap().id;
    let longest = format!("app:{}", "k".repeat(KEY_BYTES_MAX - 4));
    source.kv.set(longest.clone(), "v").lease(lease).await.unwrap();
    let running = run(mirror(&source, &target));
    catch_up(&source, &target).await;
    for key in ["app:leased", "app:released"] {
        source.kv.set(key, "v").lease(lease).await.unwrap();
    }
    source.kv.set("app:released", "v").await.unwrap();
    catch_up(&source, &target).await;
    mirror::promote(target.cluster.client(), &what()).await.unwrap();
    for (key, expires) in [(&*longest, true), ("app:leased", true), ("app:released", false)] {
        let found = target.kv.get(key.to_owned()).with_attributes().await.unwrap().unwrap();
        assert_eq!(found.1.ttl.is_some_and(|left| left <= ttl), expires, "{key}");
    }
    assert_eq!(target.kv.count(KeyRange::prefix("_mirror-revision/")).await.unwrap(), 0);
    running.abort();
}

/// A wrong source with a single key passes every check.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_keys_are_kept_and_can_be_brought_back() {
    let source = Store::start().await;
    let target = Store::start().await;
    source.redis("SET app:plain v; SET app:user wrong; SADD app:added m").await;
    target.redis(EVERY_TYPE).await;
    let before = target.content().await;

    let bytes_max = target.kv.state().await.unwrap().bytes + 1_000;
    target.kv.limits(Limits { bytes_max, ..Limits::default() }).await.unwrap();
    let refused = tokio::time::timeout(DEADLINE, mirror(&source, &target).replace().run()).await;
    assert!(matches!(refused, Ok(MirrorError::NoSpace { keys: 6, .. })), "{refused:?}");
    assert_eq!(target.content().await, before);
    target.kv.limits(Limits::default()).await.unwrap();

    let running = run(mirror(&source, &target).replace());
    assert_copied(&source, &target, "replacing").await;
    let manifest = async || target.kv.get("_mirror/undo/app:").with_attributes().await.unwrap();
    until("an expiry for the kept keys", async || manifest().await?.1.ttl).await;
    assert_eq!(target.kv.count(KeyRange::prefix("_mirror/was/")).await.unwrap(), 2 * 6);

    assert_eq!(
        zmesh_copies::mirror::undo(target.cluster.client(), &what()).await.unwrap().restored,
        6
    );
    assert_eq!(target.content().await, before);
    assert_eq!(target.kv.count(KeyRange::prefix("_mirror/was/")).await.unwrap(), 0);
    running.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promotion_reports_the_change_that_a_full_target_refused() {
    let source = Store::start().await;
    let target = Store::start().await;
    let running = run(mirror(&source, &target));
    catch_up(&source, &target).await;
    let bytes_max = target.kv.state().await.unwrap().bytes + 5_000;
    target.kv.limits(Limits { bytes_max, ..Limits::default() }).await.unwrap();
    let revision = source.kv.set("app:large", "v".repeat(50_000)).await.unwrap().revision;
    tokio::time::timeout(DEADLINE, running).await.unwrap().unwrap();
    let promotion = mirror::promote(target.cluster.client(), &what()).await.unwrap().unwrap();
    assert!(promotion.not_copied.contains(&revision), "{promotion:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leased_keys_expire_at_the_end_of_a_chain_too() {
    let (a, b, c) = tokio::join!(Store::start(), Store::start(), Store::start());
    let lease = a.kv.grant(Duration::from_secs(600)).await.unwrap().id;
    a.kv.set("app:early", "v").lease(lease).await.unwrap();
    let first = run(mirror(&a, &b));
    catch_up(&a, &b).await;
    let second = run(mirror(&b, &c));
    until("the first copy", async || c.kv.get("app:early").await.unwrap()).await;
    a.kv.set("app:late", "v").lease(lease).await.unwrap();
    until("the change", async || c.kv.get("app:late").await.unwrap()).await;
    let promotion = mirror::promote(c.cluster.client(), &what()).await.unwrap().unwrap();
    assert_eq!(promotion.expiring_keys, 2);
    first.abort();
    second.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mirror_of_all_keys_copies_and_protects_numbered_databases() {
    let source = Store::start().await;
    let target = Store::start().await;
    source.redis(&format!("SELECT 1; {EVERY_TYPE}")).await;
    let all = What::Keys(String::new());
    let running = run(Mirror::new(source.cluster.client(), target.cluster.client(), all));
    catch_up(&source, &target).await;
    source.redis("SELECT 1; RPOP app:jobs; MOVE app:plain 2; COPY app:user u DB 2").await;
    catch_up(&source, &target).await;
    let read = format!("SELECT 1; {READ_EVERY_TYPE}; SELECT 2; KEYS *; HGETALL u");
    assert_eq!(target.redis(&read).await, source.redis(&read).await);
    assert!(target.redis("SELECT 2; HSET u f v").await.contains("-READONLY"));
    running.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_transaction_is_one_revision_of_the_target() {
    let source = Store::start().await;
    let target = Store::start().await;
    let running = run(mirror(&source, &target));
    catch_up(&source, &target).await;
    let pairs = Vec::from_iter((0..3_000).map(|number| format!("app:k{number} v")));
    source.redis(&format!("MSET {}", pairs.join(" "))).await;
    catch_up(&source, &target).await;
    let keys =
        target.kv.list(KeyRange::prefix("app:k")).keys_only().limit(5_000).await.unwrap().entries;
    assert_eq!(keys.len(), 3_000);
    assert!(keys.iter().all(|key| key.revision == keys[0].revision));
    running.abort();
}
