//! Dumps and restores of collections and expiring keys.

use std::time::Duration;

use zmesh::dump::{Counts, Header, Import, ImportError, Item, Reader, VERSION, Writer};
use zmesh::kv::{KEY_BYTES_MAX, KeyRange, Limits};
use zmesh::log::groups::GroupOptions;
use zmesh::log::{Record, Start};

use super::{EVERY_TYPE, READ_EVERY_TYPE, Store, dumped};

async fn merge(store: &Store, dump: &[u8]) -> Result<Counts, ImportError> {
    let counts = Reader::new(dump)?.check(&mut |_| {})?;
    let mut import = Import::new(store.cluster.client()).merge();
    import.check(|| Reader::new(dump)).await?;
    import.run(Reader::new(dump)?, counts, &mut |_, _, _| {}).await?;
    assert_eq!(import.written(), counts);
    Ok(counts)
}

/// Dumps the stored rows as keys, as earlier releases did.
async fn dump_of_rows(store: &Store) -> Vec<u8> {
    let header = Header { version: VERSION, cluster: "zmesh".to_owned(), revision: 1 };
    let mut writer = Writer::new(Vec::new(), &header).unwrap();
    for row in store.kv.rows().list(KeyRange::all()).await.unwrap().entries {
        writer.write(&Item::Key { key: row.key, value: row.value }).unwrap();
    }
    writer.end().unwrap().0
}

#[tokio::test]
async fn prefix_dump_restores_every_type_with_its_expiry() {
    let (from, to) = (Store::start().await, Store::start().await);
    from.redis(EVERY_TYPE).await;
    from.redis("HSET other f v").await;
    from.fill("RPUSH app:long", 12_000, |number| number.to_string()).await;
    from.redis("LTRIM app:long 6000 -1").await;
    let longest = format!("app:{}", "k".repeat(KEY_BYTES_MAX - 4));
    from.kv.set(longest, "v").ttl(Duration::from_secs(1_000)).await.unwrap();

    let dump = dumped(from.export().range(KeyRange::prefix("app:"))).await;
    assert!(dump.starts_with(br#"{"zmesh":{"version":2,"#));
    assert_eq!(merge(&to, &dump).await.unwrap().keys, 9);
    let read = format!("{READ_EVERY_TYPE}; LLEN app:long; LINDEX app:long 0; LINDEX app:long -1");
    assert_eq!(to.redis(&read).await, from.redis(&read).await);
    assert!(to.content().await == from.content().await);
    assert_eq!(to.kv.state().await.unwrap().keys, 9);
}

#[tokio::test]
async fn merge_replaces_whole_keys_from_a_dump_of_any_version() {
    let store = Store::start().await;
    store.redis(EVERY_TYPE).await;
    let (before, revision) =
        (store.redis(READ_EVERY_TYPE).await, store.kv.state().await.unwrap().revision);
    let mut dump = dump_of_rows(&store).await;
    for _version in [1, 2] {
        let changes = "DEL app:plain; HSET app:plain f v; PERSIST app:token; HSET app:user city \
            Rome; RENAME app:jobs app:working; SET app:admins x EX 500; ZADD app:board 99 ann 5 \
            dan; XACK app:events g 1-1; XADD app:events 3-1 f v";
        store.redis(changes).await;
        let next = dumped(store.export().at(revision)).await;
        assert_eq!(merge(&store, &dump).await.unwrap().keys, 7);
        store.redis("DEL app:working").await;
        assert_eq!(store.redis(READ_EVERY_TYPE).await, before);
        assert!(store.redis("TTL app:admins").await.starts_with(":-1"));
        dump = next;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dump_outlasts_the_history() {
    let store = Store::start().await;
    store.fill("MSET", 300, |number| format!("a{number:03} v")).await;
    store.kv.set("b", vec![b'v'; 2 << 20]).await.unwrap();
    store.redis("HSET c f old").await;
    let before = dumped(store.export()).await;

    // The first progress report comes before the last key is read.
    store.fill("MSET", 2_000, |number| format!("0{number:04} v")).await;
    let runtime = tokio::runtime::Handle::current();
    let mut interfere = |_: &str, _, _| {
        let change = async {
            store.redis("HSET c f new").await;
            store.kv.compact(store.kv.state().await.unwrap().revision).await.unwrap();
        };
        tokio::task::block_in_place(|| runtime.block_on(change));
    };
    let mut dump = Vec::new();
    store.export().write(&mut dump, &mut interfere).await.unwrap();
    let last_key =
        |dump: &[u8]| str::from_utf8(dump).unwrap().lines().nth_back(1).map(String::from);
    assert_eq!(last_key(&dump), last_key(&before));
}

#[tokio::test]
async fn restore_that_cannot_finish_writes_nothing() {
    let (from, to) = (Store::start().await, Store::start().await);
    from.redis(EVERY_TYPE).await;
    from.cluster.log().topic("orders").append(Record::new("tea")).await.unwrap();
    let dump = dumped(from.export()).await;
    let refusal = async || {
        let error = merge(&to, &dump).await.unwrap_err();
        assert!(to.content().await.is_empty(), "{error}");
        error
    };

    let needed = from.kv.state().await.unwrap().bytes;
    to.kv.limits(Limits { bytes_max: needed / 2, ..Limits::default() }).await.unwrap();
    assert!(matches!(refusal().await, ImportError::NoSpace { .. }));
    to.kv.limits(Limits { bytes_max: needed * 3 / 2, ..Limits::default() }).await.unwrap();

    to.kv.set("_mirror/keys/app:u", "{}").await.unwrap();
    assert!(matches!(refusal().await, ImportError::Mirrored { .. }));
    to.kv.clear("_mirror/keys/app:u").await.unwrap();

    let topic = to.cluster.log().topic("orders");
    topic.append(Record::new("coffee")).await.unwrap();
    assert!(matches!(refusal().await, ImportError::TopicDiffers { .. }));
    topic.delete().await.unwrap();

    // The second time, the keys fit only because they replace themselves.
    for _ in 0..2 {
        merge(&to, &dump).await.unwrap();
    }
}

#[tokio::test]
async fn dump_reports_what_it_omits() {
    let store = Store::start().await;
    let _held = store.kv.lock("job", Duration::from_secs(60)).await.unwrap();
    let topic = store.cluster.log().topic("orders");
    topic.append_batch(vec![Record::new("tea"), Record::new("coffee")]).await.unwrap();
    topic.cursor("billing").store(1).await.unwrap();
    topic.group("packers").create(Start::First, GroupOptions::default()).await.unwrap();
    topic.trim(1).await.unwrap();
    let mut dump = Vec::new();
    let report = store.export().write_with_report(&mut dump, &mut |_, _, _| {}).await.unwrap();
    let omitted =
        [report.counts.leased, report.cursors, report.consumer_groups, report.renumbered_topics];
    assert_eq!(omitted, [1; 4]);
    assert!(dump.starts_with(br#"{"zmesh":{"version":1,"#), "every release reads plain keys");
}
