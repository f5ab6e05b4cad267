//! A restore overwrites no newer key and revives none, unless it is told to.

use std::time::Duration;

use zmesh::dump::{Import, ImportError, Reader};
use zmesh::kv::KeyRange;
use zmesh_client::internals::*;
use zmesh_copies::dump::DumpSelection;
use zmesh_testkit::waiting::until;

use super::{Store, dumped};
use zmesh_copies::internals::*;

/// Enough for several edits.
const KEYS: usize = 400;

fn key(number: usize) -> String {
    format!("app:{number:03}")
}

fn of_prefix(store: &Store) -> Import {
    Import::new(store.cluster.client()).select(DumpSelection::default().prefix("app:", "app:"))
}

async fn restore(mut import: Import, dump: &[u8]) -> Result<Import, ImportError> {
    let counts = Reader::new(dump)?.check(&mut |_| {})?;
    import.check(|| Reader::new(dump)).await?;
    import.run(Reader::new(dump)?, counts, &mut |_, _, _| {}).await?;
    Ok(import)
}

async fn dump_of_many(value: &'static str) -> Vec<u8> {
    let store = Store::start().await;
    let sets = Vec::from_iter((0..KEYS).map(|number| format!("{} {value}", key(number))));
    store.redis(&format!("MSET {}; RPUSH app:list {value}", sets.join(" "))).await;
    dumped(store.export()).await
}

/// Restores a dump, and pauses for `pause` once the first keys are written. Continues if that
/// returns true.
async fn restore_with_pause(
    store: &Store,
    dump: &[u8],
    pause: impl Future<Output = bool>,
) -> Import {
    let mut import = Import::new(store.cluster.client());
    import.check(|| Reader::new(dump)).await.unwrap();
    let (begun, mut has_begun) = tokio::sync::mpsc::unbounded_channel();
    let mut progress = |_: &str, _, _| _ = begun.send(());
    let mut run =
        Box::pin(import.run(Reader::new(dump).unwrap(), Default::default(), &mut progress));
    tokio::select! {
        biased;
        _ = has_begun.recv() => {}
        ended = &mut run => panic!("{ended:?}"),
    }
    if pause.await {
        run.as_mut().await.unwrap();
    }
    drop(run);
    import
}

#[tokio::test]
async fn prefix_restores_only_the_missing_keys_unless_it_replaces() {
    let store = Store::start().await;
    store.redis("SET app:stock 10; SET app:price 4; RPUSH app:list a; SADD app:set a").await;
    let dump = dumped(store.export()).await;
    store.redis("SET app:stock 3; DEL app:price app:set; RPUSH app:list b").await;
    let read = "GET app:stock; GET app:price; LLEN app:list; SCARD app:set";
    let expected = Store::start().await;
    expected.redis("SET app:stock 3; SET app:price 4; RPUSH app:list a b; SADD app:set a").await;

    assert_eq!(restore(of_prefix(&store), &dump).await.unwrap().kept_keys(), 2);
    assert_eq!(store.redis(read).await, expected.redis(read).await);
    restore(of_prefix(&store).merge(), &dump).await.unwrap();
    expected.redis("SET app:stock 10; RPOP app:list").await;
    assert_eq!(store.redis(read).await, expected.redis(read).await);
}

#[tokio::test]
async fn key_that_has_expired_since_the_dump_deletes_no_live_key() {
    let store = Store::start().await;
    let is_dumped = async || {
        store.kv.set("app:session", "old").ttl(Duration::from_millis(500)).await.unwrap();
        let dump = dumped(store.export()).await;
        String::from_utf8_lossy(&dump).contains("app:session").then_some(dump)
    };
    let dump = until("a dump with the key", is_dumped).await;
    let is_gone = async || store.kv.get("app:session").await.unwrap().is_none().then_some(());
    until("the expiry", is_gone).await;
    store.kv.set("app:session", "new").await.unwrap();
    assert_eq!(restore(of_prefix(&store).merge(), &dump).await.unwrap().expired_keys(), 1);
    assert_eq!(store.kv.get("app:session").await.unwrap().unwrap().value, "new");
}

#[tokio::test]
async fn key_that_is_written_during_a_restore_is_kept() {
    let dump = dump_of_many("old").await;
    let store = Store::start().await;
    let write = async {
        store.redis(&format!("SET {} new; SADD app:list new", key(KEYS - 1))).await;
        true
    };
    assert_eq!(restore_with_pause(&store, &dump, write).await.kept_keys(), 2);
    assert_eq!(store.kv.get(key(KEYS - 1)).await.unwrap().unwrap().value, "new");
    assert!(store.redis("TYPE app:list").await.contains("set"));
    assert_eq!(store.kv.state().await.unwrap().keys, KEYS as u64 + 1);
}

#[tokio::test]
async fn only_the_interrupted_restore_is_resumed_and_it_revives_nothing() {
    let dump = dump_of_many("old").await;
    let store = Store::start().await;
    let plain = || Import::new(store.cluster.client());
    assert!(restore_with_pause(&store, &dump, async { false }).await.is_unfinished());
    store.kv.clear(key(0)).await.unwrap();
    assert!(!String::from_utf8_lossy(&dumped(store.export()).await).contains("_mirror"));

    assert!(matches!(restore(plain(), &dump).await, Err(ImportError::Interrupted)));
    let other_dump = restore(plain().resume(), &dump_of_many("odd").await).await;
    assert!(matches!(other_dump, Err(ImportError::NotInterrupted)));
    let other_part = restore(of_prefix(&store).resume(), &dump).await;
    assert!(matches!(other_part, Err(ImportError::NotInterrupted)));

    assert_eq!(restore(plain().resume(), &dump).await.unwrap().kept_keys(), 0);
    assert_eq!(store.kv.get(key(0)).await.unwrap(), None, "it was deleted after its restore");
    assert_eq!(store.kv.state().await.unwrap().keys, KEYS as u64);
    assert!(matches!(restore(plain().resume(), &dump).await, Err(ImportError::NotInterrupted)));
    assert!(store.kv.list(KeyRange::prefix("_")).await.unwrap().entries.is_empty());
}

#[tokio::test]
async fn dump_fails_on_a_row_that_it_cannot_decode() {
    let store = Store::start().await;
    store.redis("XADD app:stream 1-1 field value").await;
    let rows = store.kv.rows();
    let all = rows.list(KeyRange::all()).await.unwrap().entries;
    let entry = all.iter().find(|row| row.value.ends_with(b"value")).unwrap();
    rows.set(entry.key.clone(), "garbage").await.unwrap();
    let error = store.export().write(Vec::new(), &mut |_, _, _| {}).await.unwrap_err();
    assert!(error.to_string().contains("app:stream cannot be decoded"), "{error}");
}
