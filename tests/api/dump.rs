//! Backup round trips: a dump of any cluster content restores into an empty cluster, even if the
//! restore is interrupted and rerun.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Read};
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use zmesh::dump::{Export, ExportError, Import, ImportError, Reader};
use zmesh::kv::{self, Failure, KeyRange, Operation};
use zmesh::log::groups::GroupOptions;
use zmesh::log::{Compaction, ReadLimits, Record, Start, Topic, TopicOptions};
use zmesh::testing::TestCluster;
use zmesh_commands::kv::VALUE_BYTES_MAX;
use zmesh_commands::log::RECORD_BYTES_MAX;
use zmesh_server::log::Upkeep;
use zmesh_testkit::scale;
use zmesh_testkit::waiting::{DEADLINE, until};

/// A few bytes repeated up to a length, so that large values stay printable in a failure.
#[derive(Clone)]
struct Pattern {
    bytes: Vec<u8>,
    len: usize,
}

/// The content to fill a cluster with.
#[derive(Clone, Debug)]
struct Plan {
    keys: Vec<(Pattern, Pattern)>,
    topics: Vec<PlannedTopic>,
    /// Where the restore is interrupted, in thousandths of the dump.
    interruptions: Vec<usize>,
}

#[derive(Clone, Debug)]
struct PlannedTopic {
    records: Vec<(Option<Pattern>, Pattern)>,
    /// The options applied to the topic after its records were written.
    options: TopicOptions,
}

/// The content of a cluster, as its clients see it.
#[derive(Debug, PartialEq)]
struct Content {
    keys: Vec<(Bytes, Bytes)>,
    topics: BTreeMap<String, (TopicOptions, Vec<Record>)>,
}

impl Pattern {
    fn bytes(&self) -> Bytes {
        self.bytes.iter().copied().cycle().take(self.len).collect()
    }
}

impl std::fmt::Debug for Pattern {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} up to {} bytes", self.bytes, self.len)
    }
}

fn pattern(len: impl Strategy<Value = usize>) -> impl Strategy<Value = Pattern> {
    let byte = prop_oneof![any::<u8>(), 0_u8..32, b' '..127];
    (prop::collection::vec(byte, 1..6), len).prop_map(|(bytes, len)| Pattern { bytes, len })
}

/// Generates lengths that are mostly small and occasionally `max`.
fn len(max: usize) -> impl Strategy<Value = usize> {
    prop_oneof![
        30 => 0..200_usize,
        4 => 1_000..300_000_usize,
        1 => 1_000_000..max,
        1 => Just(max),
    ]
}

fn topic() -> impl Strategy<Value = PlannedTopic> {
    let key = || prop::option::of(pattern(1..40_usize));
    // Leave space for the key within the record size limit.
    let record = (key(), pattern(len(RECORD_BYTES_MAX - 40)));
    let options = (1_u32..1_000, prop::option::of(1_u64..8), any::<bool>()).prop_map(
        |(record_bytes_max, records, is_compacted)| {
            let compaction = is_compacted.then(Compaction::default);
            TopicOptions { record_bytes_max, records, compaction, ..TopicOptions::default() }
        },
    );
    (prop::collection::vec(record, 0..12), options)
        .prop_map(|(records, options)| PlannedTopic { records, options })
}

fn plan() -> impl Strategy<Value = Plan> {
    let keys =
        prop::collection::vec((pattern(1..=4_096_usize), pattern(len(VALUE_BYTES_MAX))), 0..20);
    let topics = prop::collection::vec(topic(), 0..3);
    let interruptions = prop::collection::vec(0..1_000_usize, 0..3);
    (keys, topics, interruptions).prop_map(|(keys, topics, interruptions)| Plan {
        keys,
        topics,
        interruptions,
    })
}

async fn cluster() -> TestCluster {
    let builder = TestCluster::builder(1).memory_disks();
    builder.log_groups(2).start().await.unwrap()
}

/// Removes all content, which is faster than starting another cluster.
async fn empty(cluster: &TestCluster) {
    let kv = cluster.kv().with_timeout(DEADLINE);
    let log = cluster.log().with_timeout(DEADLINE);
    kv.txn().then(Operation::ClearRange { range: KeyRange::all() }).await.unwrap();
    for (name, _) in log.topics("", "", 1_000).await.unwrap() {
        log.topic(name).delete().await.unwrap();
    }
}

/// Batches consecutive small items, and puts each large item in a separate batch.
fn batches<T>(items: Vec<T>, bytes: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let mut batches: Vec<Vec<T>> = Vec::new();
    let mut is_small = false;
    for item in items {
        let was_small = std::mem::replace(&mut is_small, bytes(&item) < 100_000);
        match batches.last_mut() {
            Some(batch) if was_small && is_small => batch.push(item),
            _ => batches.push(vec![item]),
        }
    }
    batches
}

async fn fill(cluster: &TestCluster, plan: &Plan) {
    let kv = cluster.kv().with_timeout(DEADLINE);
    let sets = plan.keys.iter().map(|(key, value)| (key.bytes(), value.bytes()));
    for keys in batches(sets.collect(), |(_, value)| value.len()) {
        let sets = keys.into_iter().map(|(key, value)| Operation::set(key, value));
        sets.fold(kv.txn(), kv::Txn::then).await.unwrap();
    }
    for (number, planned) in plan.topics.iter().enumerate() {
        let topic = cluster.log().with_timeout(DEADLINE).topic(format!("topic-{number}"));
        let record_bytes_max = u32::try_from(RECORD_BYTES_MAX).unwrap();
        topic.create(TopicOptions { record_bytes_max, ..TopicOptions::default() }).await.unwrap();
        let record = |(key, value): &(Option<Pattern>, Pattern)| Record {
            key: key.as_ref().map(Pattern::bytes),
            value: value.bytes(),
        };
        for records in batches(planned.records.iter().map(record).collect(), Record::bytes) {
            topic.append_batch(records).await.unwrap();
        }
        topic.configure(planned.options).await.unwrap();
    }
}

async fn read_all(topic: &Topic) -> Vec<Record> {
    let view = topic.view().await.unwrap();
    let mut all = Vec::new();
    let mut from = view.first;
    while from < view.next {
        let page = topic.read(from, ReadLimits::default()).await.unwrap();
        from = page.records.last().map_or(view.next, |last| last.offset + 1);
        all.extend(page.records.into_iter().map(|stored| stored.record));
    }
    all
}

async fn content(cluster: &TestCluster) -> Content {
    let kv = cluster.kv().with_timeout(DEADLINE);
    let log = cluster.log().with_timeout(DEADLINE);
    let mut keys = Vec::new();
    let mut pages = kv.list(KeyRange::all()).pages();
    while let Some(page) = pages.next().await.unwrap() {
        keys.extend(page.entries.into_iter().map(|entry| (entry.key, entry.value)));
    }
    let mut topics = BTreeMap::new();
    for (name, view) in log.topics("", "", 1_000).await.unwrap() {
        let records = read_all(&log.topic(name.clone())).await;
        topics.insert(name, (view.options, records));
    }
    Content { keys, topics }
}

async fn dumped(cluster: &TestCluster) -> Vec<u8> {
    let mut dump = Vec::new();
    Export::new(cluster.client(), "zmesh").write(&mut dump, &mut |_, _, _| {}).await.unwrap();
    dump
}

/// Restores a dump from an input that fails after `bytes` bytes, unless that is the whole dump.
async fn restore(cluster: &TestCluster, dump: &[u8], bytes: usize) -> Result<(), ImportError> {
    let counts = Reader::new(dump)?.check(&mut |_| {})?;
    let input = dump[..bytes].chain(Broken { is_due: bytes < dump.len() });
    let mut import = Import::new(cluster.client()).merge();
    import.run(Reader::new(BufReader::new(input))?, counts, &mut |_, _, _| {}).await
}

/// An input that fails on read if `is_due` is set, and is empty otherwise.
struct Broken {
    is_due: bool,
}

impl Read for Broken {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        if self.is_due { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(0) }
    }
}

async fn check_round_trip(
    plan: &Plan,
    from: &TestCluster,
    to: &TestCluster,
) -> Result<(), TestCaseError> {
    fill(from, plan).await;
    let dump = dumped(from).await;
    for part in &plan.interruptions {
        let interrupted = restore(to, &dump, dump.len() * part / 1_000).await;
        prop_assert!(
            matches!(interrupted, Err(ImportError::Dump(_))),
            "interrupted: {interrupted:?}"
        );
    }
    let restored = restore(to, &dump, dump.len()).await;
    prop_assert!(restored.is_ok(), "restored: {}", restored.unwrap_err());
    let before = content(from).await;
    let after = content(to).await;
    prop_assert!(before == after, "the restored content differs");
    let again = restore(to, &dump, dump.len()).await;
    prop_assert!(again.is_ok(), "restored again: {}", again.unwrap_err());
    Ok(())
}

fn config() -> ProptestConfig {
    let cases = std::env::var("PROPTEST_CASES").ok().and_then(|cases| cases.parse().ok());
    ProptestConfig {
        failure_persistence: None,
        max_shrink_iters: 100,
        ..ProptestConfig::with_cases(cases.unwrap_or_else(|| scale(2, 16)))
    }
}

/// A dump is sufficient to restore all content.
#[test]
fn any_content_survives_dump_and_restore() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (from, to) = runtime.block_on(async { (cluster().await, cluster().await) });
    let found = TestRunner::new(config()).run(&plan(), |plan| {
        runtime.block_on(async {
            empty(&from).await;
            empty(&to).await;
            check_round_trip(&plan, &from, &to).await
        })
    });
    found.unwrap_or_else(|failure| panic!("{failure}"));
}

/// Creates an aggressively compacted topic with a few keys that are rewritten repeatedly.
async fn compacted(cluster: &TestCluster, records: std::ops::Range<u64>) -> Topic {
    let topic = cluster.log().with_timeout(DEADLINE).topic("state");
    let compaction = Some(Compaction { dirty_percent: 1, ..Compaction::default() });
    if topic.view().await.is_err() {
        topic.create(TopicOptions { compaction, ..TopicOptions::default() }).await.unwrap();
    }
    for number in records {
        let value = format!("{number:010000}");
        topic.append(Record::with_key(format!("key-{}", number % 3), value)).await.unwrap();
    }
    topic
}

/// Waits until compaction has removed a record.
async fn compact(cluster: &TestCluster, topic: &Topic) {
    let upkeep = Upkeep { every: Duration::from_millis(20), slack_bytes: 1 << 20 };
    cluster.log_replicas(0).iter().for_each(|replica| zmesh_server::log::keep(replica, upkeep));
    let before = topic.view().await.unwrap().next;
    let is_less = async || ((read_all(topic).await.len() as u64) < before).then_some(());
    until("compacted", is_less).await;
}

/// Records compacted since a complete or partial restore do not count as a difference, but those of
/// another topic do.
#[tokio::test]
async fn restore_runs_again_over_a_compacted_topic() {
    const RECORDS: u64 = 60;
    // A cluster also compacts by itself every few seconds, and the dump must precede that.
    let (early, dump, last) = until("a dump with all records", async || {
        let from = cluster().await;
        compacted(&from, 0..RECORDS / 2).await;
        let early = dumped(&from).await;
        let topic = compacted(&from, RECORDS / 2..RECORDS).await;
        let dump = dumped(&from).await;
        let mut all = read_all(&topic).await;
        (all.len() as u64 == RECORDS).then(|| (early, dump, all.split_off(57)))
    })
    .await;
    let done = cluster().await;
    let half = cluster().await;
    restore(&done, &dump, dump.len()).await.unwrap();
    let topic = done.log().with_timeout(DEADLINE).topic("state");
    compact(&done, &topic).await;
    restore(&done, &dump, dump.len()).await.unwrap();
    assert!(read_all(&topic).await.ends_with(&last));

    restore(&half, &early, early.len()).await.unwrap();
    let topic = half.log().with_timeout(DEADLINE).topic("state");
    compact(&half, &topic).await;
    restore(&half, &dump, dump.len()).await.unwrap();
    assert!(read_all(&topic).await.ends_with(&last));
    assert_eq!(topic.view().await.unwrap().next, RECORDS);

    let other = cluster().await;
    compacted(&other, 1..3).await;
    let refused = restore(&other, &dump, dump.len()).await;
    assert!(matches!(refused, Err(ImportError::TopicDiffers { offset: 0, .. })), "{refused:?}");
}

/// Accidentally cleared keys can be restored from the history without touching other keys.
#[tokio::test]
async fn cleared_keys_are_restored_from_the_previous_revision() {
    let cluster = cluster().await;
    let kv = cluster.kv().with_timeout(DEADLINE);
    for key in ["app/1", "app/2", "other"] {
        kv.set(key, "before").await.unwrap();
    }
    let before = content(&cluster).await;
    let revision = kv.state().await.unwrap().revision;
    kv.txn().then(Operation::ClearRange { range: KeyRange::prefix("app/") }).await.unwrap();
    kv.set("other", "after").await.unwrap();

    let export = Export::new(cluster.client(), "zmesh").range(KeyRange::prefix("app/"));
    let mut dump = Vec::new();
    export.clone().at(revision).write(&mut dump, &mut |_, _, _| {}).await.unwrap();
    restore(&cluster, &dump, dump.len()).await.unwrap();
    let after = content(&cluster).await;
    assert_eq!(after.keys[..2], before.keys[..2]);
    assert_eq!(after.keys[2].1, "after");

    // Revisions from before the restore must not be reused.
    assert!(kv.state().await.unwrap().revision > revision + (1 << 40));

    let first = kv.compact(kv.state().await.unwrap().revision).await.unwrap().revision;
    let too_old = export.at(revision).write(io::sink(), &mut |_, _, _| {}).await;
    let Err(ExportError::Kv(kv::Error::Failed(Failure::Compacted { first: reported }))) = too_old
    else {
        panic!("{too_old:?}")
    };
    assert_eq!(reported, first);
}

#[tokio::test]
async fn waiting_consumer_continues_at_the_position_of_the_dump() {
    let start = || TestCluster::builder(1).log_groups(1).start();
    let source = start().await.unwrap();
    let target = start().await.unwrap();
    let jobs = |cluster: &TestCluster| cluster.log().with_timeout(DEADLINE).topic("jobs");
    jobs(&source).append_batch(vec![Record::new("done"), Record::new("open")]).await.unwrap();
    let options = GroupOptions { tries_max: 9, ..GroupOptions::default() };
    jobs(&source).group("g").create(Start::First, options).await.unwrap();
    let mut first = jobs(&source).group("g").consumer("m").join().await.unwrap();
    first.next().await.unwrap().ack().await.unwrap();
    let mut text = Vec::new();
    Export::new(source.client(), "zmesh").write(&mut text, &mut |_, _, _| {}).await.unwrap();
    let restore = async |mut import: Import| {
        let open = || Reader::new(&text[..]);
        let counts = open().unwrap().check(&mut |_| {}).unwrap();
        import.check(open).await.unwrap();
        import.run(open().unwrap(), counts, &mut |_, _, _| {}).await.unwrap();
        import.kept_groups().to_vec()
    };

    let group = jobs(&target).group("g");
    // A consumer learns of its replacement from a heartbeat.
    let early = GroupOptions { session_timeout: Duration::from_secs(3), ..GroupOptions::default() };
    group.create(Start::First, early).await.unwrap();
    let mut early = group.consumer("m").join().await.unwrap();
    let (delivery, kept) = tokio::join!(
        tokio::time::timeout(DEADLINE, early.next()),
        restore(Import::new(target.client()))
    );
    assert_eq!((delivery.unwrap().unwrap().offset, kept.len()), (1, 0));
    assert_eq!(group.status().await.unwrap().options, options);
    let kept = restore(Import::new(target.client()).merge()).await;
    assert_eq!(kept, [("jobs".to_owned(), "g".to_owned())]);
}
