//! Dumps and restores of collections and expiring keys.

use std::time::Duration;

use zmesh::dump::{Counts, Header, Import, ImportError, Reader, Report};
use zmesh::kv::{KeyRange, Limits};
use zmesh::log::groups::GroupOptions;
use zmesh::log::{Record, Start};
use zmesh::mirror::{self, Mirror, What};
use zmesh_client::internals::*;
use zmesh_commands::kv::KEY_BYTES_MAX;
use zmesh_copies::dump::{Item, VERSION, Writer};
use zmesh_testkit::waiting::until;

use super::{EVERY_TYPE, READ_EVERY_TYPE, Store, dumped};

pub(super) async fn merge(store: &Store, dump: &[u8]) -> Result<Counts, ImportError> {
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
    let from = Store::start().await;
    let to = Store::start().await;
    from.redis(EVERY_TYPE).await;
    from.redis("HSET other f v").await;
    from.fill("RPUSH app:long", 12_000, |number| number.to_string()).await;
    from.redis("LTRIM app:long 6000 -1").await;
    let longest = format!("app:{}", "k".repeat(KEY_BYTES_MAX - 4));
    from.kv.set(longest, "v").ttl(Duration::from_secs(1_000)).await.unwrap();

    let dump = dumped(from.export().range(KeyRange::prefix("app:"))).await;
    assert!(dump.starts_with(br#"{"zmesh":{"version":6,"#));
    assert_eq!(merge(&to, &dump).await.unwrap().keys, 9);
    let read = format!("{READ_EVERY_TYPE}; LLEN app:long; LINDEX app:long 0; LINDEX app:long -1");
    assert_eq!(to.redis(&read).await, from.redis(&read).await);
    assert!(to.content().await == from.content().await);
    assert_eq!(to.kv.state().await.unwrap().keys, 9);
}

/// Otherwise the backup of a full store would not fit into an identical cluster.
#[tokio::test]
async fn restored_keys_take_no_more_memory_than_before() {
    let from = Store::start().await;
    let to = Store::start().await;
    from.redis(EVERY_TYPE).await;
    from.redis("XGROUP CREATE empty g $ MKSTREAM").await;
    merge(&to, &dumped(from.export()).await).await.unwrap();
    let bytes = async |store: &Store| store.kv.state().await.unwrap().bytes;
    let before = bytes(&from).await;
    until("the former size", async || (bytes(&to).await <= before).then_some(())).await;
}

#[tokio::test]
async fn merge_replaces_whole_keys_from_a_dump_of_any_version() {
    let store = Store::start().await;
    store.redis(EVERY_TYPE).await;
    let before = store.redis(READ_EVERY_TYPE).await;
    let revision = store.kv.state().await.unwrap().revision;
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
    let from = Store::start().await;
    let to = Store::start().await;
    from.redis(EVERY_TYPE).await;
    from.kv.set("larger than the reserve", vec![b'v'; 2 << 20]).await.unwrap();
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
    let omitted = [report.counts.leased, report.cursors, report.consumer_groups];
    assert_eq!(omitted, [1, 0, 0]);
    let cursor = r#"{"cursor":{"topic":"orders","name":"billing","offset":1}}"#;
    assert!(String::from_utf8_lossy(&dump).contains(cursor));
}

/// Dumps a topic of 5 records, and runs `change` before the first of them is read.
async fn dump_during(store: &Store, change: impl Future<Output = ()> + Send) -> (Report, String) {
    let topic = store.cluster.log().topic("orders");
    topic.append_batch(vec![Record::new("old"); 5]).await.unwrap();
    let runtime = tokio::runtime::Handle::current();
    let mut change = Some(change);
    let mut interfere = |step: &str, _, _| {
        if let Some(change) = change.take_if(|_| step.starts_with("records")) {
            tokio::task::block_in_place(|| runtime.block_on(change));
        }
    };
    let mut dump = Vec::new();
    let report = store.export().write_with_report(&mut dump, &mut interfere).await.unwrap();
    (report, String::from_utf8(dump).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dump_has_the_records_that_are_removed_meanwhile() {
    let store = Store::start().await;
    let topic = store.cluster.log().topic("orders");
    let overtake = async {
        topic.append_batch(vec![Record::new("new"); 7]).await.unwrap();
        topic.trim(7).await.unwrap();
    };
    let (report, dump) = dump_during(&store, overtake).await;
    assert_eq!(report.removed_records, 0);
    assert_eq!((report.counts.records, dump.matches(r#""old""#).count()), (5, 5));

    let delete = async {
        topic.delete().await.unwrap();
    };
    let (report, _) = dump_during(&store, delete).await;
    assert_eq!((report.removed_records, report.counts.records), (0, 10));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dump_of_a_mirror_omits_the_keys_that_are_leased_in_its_source() {
    let source = Store::start().await;
    let target = Store::start().await;
    let lease = source.kv.grant(Duration::from_secs(600)).await.unwrap().id;
    for key in ["app:leased".to_owned(), format!("app:{}", "k".repeat(KEY_BYTES_MAX - 4))] {
        source.kv.set(key, "v").lease(lease).await.unwrap();
    }
    source.kv.set("app:plain", "v").await.unwrap();
    let what = What::Keys("app:".to_owned());
    let copier = Mirror::new(source.cluster.client(), target.cluster.client(), what);
    let running = tokio::spawn(async move { copier.run().await });
    until("the copy", async || mirror::get(&target.kv, "app:plain").await.unwrap()).await;
    for export in [target.export(), target.export().range(KeyRange::prefix("app:"))] {
        let counts = export.write(std::io::sink(), &mut |_, _, _| {}).await.unwrap();
        assert_eq!((counts.keys, counts.leased), (1, 2));
    }
    running.abort();
}

#[tokio::test]
async fn abandoned_restore_frees_its_unfinished_collection() {
    const MARK_BYTES_MAX: u64 = 1_000;
    let from = Store::start().await;
    let to = Store::start().await;
    from.fill("RPUSH app:long", 20_000, |number| number.to_string()).await;
    let dump = dumped(from.export()).await;
    let open = || Reader::new(&dump[..]).unwrap();
    let counts = open().check(&mut |_| {}).unwrap();
    let bytes = async || to.kv.state().await.unwrap().bytes;
    let mut import = Import::new(to.cluster.client());
    let mut progress = |_: &str, _: u64, _: u64| {};
    tokio::select! {
        biased;
        () = async { while bytes().await < MARK_BYTES_MAX {} } => {}
        done = import.run(open(), counts, &mut progress) => panic!("not interrupted: {done:?}"),
    }
    import.abandon().await;
    let is_freed = async || (bytes().await < MARK_BYTES_MAX).then_some(());
    until("a store with only the mark of the restore", is_freed).await;
}

#[tokio::test]
async fn dump_of_any_version_restores_numbered_databases() {
    let from = Store::start().await;
    from.redis(&format!("SET app:plain zero; SELECT 11; {EVERY_TYPE}")).await;
    let read = format!("GET app:plain; DBSIZE; SELECT 11; DBSIZE; {READ_EVERY_TYPE}");
    for dump in [dumped(from.export()).await, dump_of_rows(&from).await] {
        let to = Store::start().await;
        merge(&to, &dump).await.unwrap();
        assert_eq!(to.redis(&read).await, from.redis(&read).await);
    }
}
