//! A Redis flush spares the keys of native clients, also in every copy of the store.

use zmesh::kv::KeyRange;
use zmesh::mirror::{ClusterMirror, Mirror, What};
use zmesh_testkit::waiting::until;

use super::dumps::merge;
use super::{Store, dumped};

/// Writes one key of each kind of client.
async fn write(store: &Store, round: u8) {
    store.redis(&format!("SET app:cache{round} v")).await;
    store.kv.set(format!("app:native{round}"), "v").await.unwrap();
}

async fn keys(store: &Store) -> String {
    let page = store.kv.list(KeyRange::prefix("app:")).await.unwrap();
    let keys = page.entries.iter().map(|entry| entry.key.escape_ascii().to_string());
    keys.collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn script_flushes_only_the_keys_of_redis_clients() {
    let store = Store::start().await;
    write(&store, 1).await;
    store.redis(r#"EVAL "return redis.call('flushall')" 0"#).await;
    assert_eq!(keys(&store).await, "app:native1");
}

#[tokio::test]
async fn restored_keys_keep_their_writers() {
    let from = Store::start().await;
    let to = Store::start().await;
    write(&from, 1).await;
    merge(&to, &dumped(from.export()).await).await.unwrap();
    to.redis("FLUSHDB").await;
    assert_eq!(keys(&to).await, "app:native1");
}

#[tokio::test]
async fn keys_from_a_dump_of_level_7_are_kept_only_on_request() {
    let from = Store::at_level(7).await;
    let to = Store::start().await;
    write(&from, 1).await;
    merge(&to, &dumped(from.export()).await).await.unwrap();
    write(&to, 2).await;
    assert!(to.try_redis("FLUSHDB").await.contains("CONFIG SET flush-keeps-older-keys yes"));
    to.redis("DEL app:cache1; CONFIG SET flush-keeps-older-keys yes; FLUSHDB").await;
    assert_eq!(keys(&to).await, "app:native1 app:native2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mirrored_keys_keep_their_writers() {
    let source = Store::start().await;
    let target = Store::start().await;
    write(&source, 1).await;
    let what = What::Keys("app:".to_owned());
    let mirror = Mirror::new(source.cluster.client(), target.cluster.client(), what);
    let running = tokio::spawn(async move { mirror.run().await });
    let has = async |key: &'static str| target.kv.get(key).await.unwrap();
    until("the first copy", async || has("app:native1").await).await;
    write(&source, 2).await;
    until("the change", async || has("app:native2").await).await;
    running.abort();
    let content = target.content().await;
    assert_eq!(content, source.content().await);
    assert_eq!(content.iter().filter(|line| line.contains(r#""writer":"redis""#)).count(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_has_the_writers_unless_it_is_at_level_7() {
    for (level, marks) in [(7, 0), (8, 1)] {
        let source = Store::start().await;
        let standby = Store::at_level(level).await;
        write(&source, 1).await;
        let mirror = ClusterMirror::new(source.cluster.client(), standby.cluster.client());
        let running = tokio::spawn(async move { mirror.run().await });
        until("the copy", async || standby.kv.get("app:native1").await.ok()?).await;
        let content = standby.content().await;
        let marked = content.iter().filter(|line| line.contains(r#""writer":"redis""#));
        assert_eq!(marked.count(), marks, "{content:?}");
        running.abort();
    }
}

#[tokio::test]
async fn database_0_is_neither_flushed_nor_swapped_at_level_7() {
    let store = Store::at_level(7).await;
    write(&store, 1).await;
    let script = r#"EVAL "redis.pcall('flushdb') return 1" 0"#;
    let commands =
        ["FLUSHDB", "FLUSHALL", "SWAPDB 1 0", "SELECT 1; MULTI; SELECT 0; FLUSHDB; EXEC", script];
    let attempts = commands.map(|it| store.try_redis(it));
    let [first, second, third, fourth, fifth] = attempts;
    // Each waits briefly for the feature level.
    for replies in <[String; 5]>::from(tokio::join!(first, second, third, fourth, fifth)) {
        assert!(replies.contains("below feature level 8"), "{replies}");
    }
    store.redis("SELECT 1; FLUSHDB").await;
    assert_eq!(keys(&store).await, "app:cache1 app:native1");
}
