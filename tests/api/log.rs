//! Topics on real nodes: acknowledged records are stored once and in order, even if nodes are
//! killed.
#![expect(clippy::disallowed_methods, reason = "polls for a condition with a deadline")]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use zmesh::log::groups::GroupOptions;
use zmesh::log::{
    Bookmark, Lag, Log, OnLag, ReadLimits, Record, Refusal, Start, Stored, Topic, TopicOptions,
};
use zmesh::replica::{self, AckLevel, Acks, Role};
use zmesh::testing::TestCluster;
use zmesh::{Effect, ErrorCode, Headers, Node};
use zmesh_client::internals::*;
use zmesh_commands::log::table::ReadRecords;
use zmesh_commands::log::{Append, Read, group_of};
use zmesh_member::internals::*;
use zmesh_protocol::codec::Row;
use zmesh_replica::Progress;
use zmesh_server::log::Upkeep;
use zmesh_testkit::files::bytes_of;
use zmesh_testkit::scale;
use zmesh_testkit::waiting::until;

const DEADLINE: Duration = Duration::from_secs(60);

async fn cluster(groups: u16) -> TestCluster {
    TestCluster::builder(3).log_groups(groups).start().await.unwrap()
}

fn log(cluster: &TestCluster) -> Log {
    cluster.log().with_timeout(DEADLINE)
}

/// Returns the node that leads the first Raft group.
async fn leader(cluster: &TestCluster) -> usize {
    let end = Instant::now() + DEADLINE;
    loop {
        for node in (0..cluster.nodes()).filter(|node| cluster.is_running(*node)) {
            let progress = cluster.log_replicas(node)[0].status().await;
            if matches!(progress, Progress::Running(status) if status.role == Role::Leader) {
                return node;
            }
        }
        assert!(Instant::now() < end, "the Raft group has no leader");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn record(number: u64) -> Record {
    Record::with_key(format!("key-{number}"), number.to_string())
}

fn number(stored: &Stored) -> u64 {
    std::str::from_utf8(stored.value()).unwrap().parse().unwrap()
}

async fn append_all(topic: &Topic, count: u64) {
    let records = (0..count).map(record).collect();
    topic.append_batch(records).await.unwrap();
}

/// Reads a topic from its beginning to its end, in small pages.
async fn read_all(topic: &Topic) -> Vec<Stored> {
    let mut all = Vec::new();
    let limits = ReadLimits { bytes: 2_000, records: 50 };
    loop {
        let page = topic.read(all.len() as u64, limits).await.unwrap();
        if page.records.is_empty() {
            assert_eq!(page.end, all.len() as u64);
            return all;
        }
        all.extend(page.records);
    }
}

/// Headers are preserved by every append and read API, and are invisible to readers of earlier
/// releases.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn headers_stay_with_their_record() {
    let cluster = cluster(1).await;
    let topic = log(&cluster).topic("orders");
    let headers = |tenant| Headers::from_pairs([("tenant", tenant)]).unwrap();
    let with = |number, tenant| record(number).with_headers(headers(tenant));
    topic.append(record(0)).await.unwrap();
    topic.append(with(1, "a")).await.unwrap();
    topic.append_batch(vec![record(2).into(), with(3, "b")]).await.unwrap();
    topic.append_at(4, &[with(4, "c")]).await.unwrap();
    topic.append_with(&[with(5, "d")], Acks::Quorum).await.unwrap();
    let expected = ["", "a", "", "b", "c", "d"];
    let tenant = |headers: &Headers| headers.get("tenant").unwrap_or_default().to_owned();
    let (page, found) = topic.read_with_headers(0, ReadLimits::default()).await.unwrap();
    assert_eq!(found.iter().map(tenant).collect::<Vec<_>>(), expected);
    assert_eq!(page.records.iter().map(number).collect::<Vec<_>>(), [0, 1, 2, 3, 4, 5]);
    let mut tail = topic.tail(Start::First);
    let mut member = topic.group("workers").consumer("one").join().await.unwrap();
    for expected in expected {
        tail.next().await.unwrap();
        assert_eq!(tenant(tail.headers()), expected);
        let delivery = member.next().await.unwrap();
        assert_eq!(tenant(delivery.headers()), expected);
        delivery.ack().await.unwrap();
    }
    let topic = "orders".into();
    let bytes_max = 9_999;
    let records_max = 99;
    let read =
        ReadRecords { read: Read { topic, id: 0, from: 0, bytes_max, records_max }, headers: None };
    let client = replica::Client::new(cluster.client(), "log0").with_timeout(DEADLINE);
    let (_, answer) = client.query(read.request().unwrap()).await.unwrap();
    let page = ReadRecords::response(&answer.response).unwrap();
    let plain = Append::new("orders", 0, &[record(1)]).unwrap();
    assert_eq!(page.batches[1].records, plain.records);
}

/// The reads start while no replica announces a feature level. The tail has never seen one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_that_wait_for_a_restart_return_headers() {
    let mut cluster = cluster(1).await;
    let topic = log(&cluster).topic("orders");
    let headers = Headers::from_pairs([("tenant", "a")]).unwrap();
    topic.append(record(0)).await.unwrap();
    topic.append(record(1).with_headers(headers.clone())).await.unwrap();
    // At offset 0, a lookup of the topic would wait for the restart instead.
    let start = topic.bookmark(1).unwrap();
    let other = log(&cluster).topic("orders");
    other.client().await.unwrap();
    let mut tail = other.tail_at(&start);
    (0..3).for_each(|node| cluster.kill(node));
    let client = replica::Client::new(cluster.client(), "log0");
    until("no replica", async || client.replicas().is_empty().then_some(())).await;

    let restart = async {
        // Lets the reads start.
        tokio::time::sleep(Duration::from_millis(100)).await;
        for node in 0..3 {
            cluster.restart(node).await.unwrap();
        }
    };
    let read = topic.read_with_headers(1, ReadLimits::default());
    let (read, followed, ()) = tokio::join!(read, tail.next(), restart);
    assert_eq!(number(&followed.unwrap()), 1);
    assert_eq!([&read.unwrap().1[0], tail.headers()], [&headers; 2]);
}

/// No record is lost, duplicated or reordered while leaders are killed, neither for the writer nor
/// for a tailing reader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_are_stored_once_and_in_order_across_leader_crashes() {
    let mut cluster = cluster(1).await;
    let topic = log(&cluster).topic("orders");
    let appended = Arc::new(AtomicU64::new(0));
    let done = Arc::new(AtomicU64::new(u64::MAX));
    let writer = tokio::spawn({
        let topic = topic.clone();
        let appended = Arc::clone(&appended);
        let done = Arc::clone(&done);
        async move {
            let mut next = 0;
            while next < done.load(Ordering::SeqCst) {
                // Append concurrently, so that batches are in flight when a leader is killed.
                let all: Vec<_> = (next..next + 8)
                    .map(|number| {
                        let topic = topic.clone();
                        async move { topic.append(record(number)).await.unwrap().first }
                    })
                    .map(Box::pin)
                    .collect();
                for (number, append) in (next..).zip(join_in_order(all).await) {
                    assert_eq!(append, number, "offset differs from the append order");
                }
                next += 8;
                appended.store(next, Ordering::SeqCst);
            }
            next
        }
    });
    let reader = tokio::spawn({
        let topic = topic.clone();
        let done = Arc::clone(&done);
        async move {
            let mut tail = topic.tail(Start::First);
            let mut next = 0;
            while next < done.load(Ordering::SeqCst) {
                let stored = tail.next().await.unwrap();
                assert_eq!((stored.offset, number(&stored)), (next, next));
                next += 1;
            }
            next
        }
    });
    for _ in 0..scale(2, 4) {
        let before = appended.load(Ordering::SeqCst);
        let end = Instant::now() + DEADLINE;
        while appended.load(Ordering::SeqCst) < before + 16 {
            assert!(Instant::now() < end, "no appends");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let leader = leader(&cluster).await;
        cluster.kill(leader);
        cluster.restart(leader).await.unwrap();
    }
    done.store(appended.load(Ordering::SeqCst) + 16, Ordering::SeqCst);
    let written = tokio::time::timeout(DEADLINE, writer).await.unwrap().unwrap();
    tokio::time::timeout(DEADLINE, reader).await.unwrap().unwrap();
    let all = read_all(&topic).await;
    assert_eq!(all.iter().map(number).collect::<Vec<_>>(), (0..written).collect::<Vec<_>>());
}

/// Polls all futures, in their order, until all are done.
async fn join_in_order<F: Future + Unpin>(mut all: Vec<F>) -> Vec<F::Output> {
    let mut outputs: Vec<Option<F::Output>> = all.iter().map(|_| None).collect();
    std::future::poll_fn(move |cx| {
        for (future, output) in all.iter_mut().zip(&mut outputs) {
            if output.is_none()
                && let std::task::Poll::Ready(ready) = std::pin::Pin::new(future).poll(cx)
            {
                *output = Some(ready);
            }
        }
        if outputs.iter().all(Option::is_some) {
            std::task::Poll::Ready(outputs.iter_mut().filter_map(Option::take).collect())
        } else {
            std::task::Poll::Pending
        }
    })
    .await
}

/// Concurrent appends share batches. Each returns its own offset, and a refused record does not
/// fail the others.
#[tokio::test]
async fn concurrent_appends_are_batched_and_each_gets_its_offset() {
    let cluster = cluster(1).await;
    let topic = log(&cluster).topic("a");
    let options = TopicOptions { record_bytes_max: 100, ..TopicOptions::default() };
    topic.create(options).await.unwrap();
    let append = |number: u64| {
        let topic = topic.clone();
        let large = Record::new(vec![0; 101]);
        let record = if number == 300 { large } else { record(number) };
        Box::pin(async move { topic.append(record).await })
    };
    let results = join_in_order((0..600).map(append).collect()).await;
    let mut entries = std::collections::BTreeSet::new();
    let mut expected = 0;
    for (at, result) in results.into_iter().enumerate() {
        if at == 300 {
            assert_eq!(result.unwrap_err().code(), ErrorCode::PayloadTooLarge);
            continue;
        }
        let appended = result.unwrap();
        assert_eq!((appended.first, appended.count), (expected, 1));
        entries.insert(appended.index);
        expected += 1;
    }
    assert!(entries.len() <= 10, "{} entries for 600 records", entries.len());
    assert_eq!(read_all(&topic).await.len(), 599);
}

/// A writer that acts on what it has read must not act on stale data.
#[tokio::test]
async fn expected_offset_lets_one_of_two_writers_win() {
    let cluster = cluster(1).await;
    let topic = log(&cluster).topic("a").existing();
    let unknown = topic.append(record(0)).await.unwrap_err();
    assert_eq!(unknown.code(), ErrorCode::TopicUnknown);
    topic.create(TopicOptions::default()).await.unwrap();
    let appended = topic.append_at(0, &[record(0), record(1)]).await.unwrap();
    assert_eq!((appended.first, appended.count), (0, 2));
    let error = topic.append_at(0, &[record(9)]).await.unwrap_err();
    assert_eq!(error, Refusal::OffsetMismatch { current: 2 }.into());
    assert_eq!(topic.end().await.unwrap(), 2);
}

/// A writer chooses an acknowledgement level, and the result reports the level reached.
#[tokio::test]
async fn append_is_acknowledged_at_the_requested_level() {
    let cluster = cluster(1).await;
    let topic = log(&cluster).topic("a");
    let records = [record(0), record(1)];
    let all = topic.append_with(&records, Acks::All { min_insync: 2 }).await.unwrap();
    assert_eq!((all.first, all.count, all.level), (Some(0), 2, AckLevel::All));
    let quorum = topic.append_batch(records.to_vec()).await.unwrap();
    assert_eq!((quorum.first, quorum.level), (2, AckLevel::Quorum));
    let leader = topic.append_with(&records, Acks::Leader).await.unwrap();
    assert_eq!((leader.first, leader.level), (None, AckLevel::Leader));
    let sent = topic.append_with(&records, Acks::None).await.unwrap();
    assert_eq!((sent.first, sent.level), (None, AckLevel::None));
    // There are no failures here, so all records arrive.
    let mut tail = topic.tail(Start::First);
    for offset in 0..8 {
        let next = tokio::time::timeout(DEADLINE, tail.next()).await.unwrap().unwrap();
        assert_eq!(next.offset, offset);
    }
}

/// A tail waits for its topic to be created, can be served by the local replica, and does not
/// continue into a recreated topic of the same name.
#[tokio::test]
async fn tail_waits_for_its_topic_and_ends_with_it() {
    let cluster = cluster(1).await;
    let remote = log(&cluster).topic("a");
    let node = cluster.node(1);
    let local =
        Log::local(node, cluster.log_replicas(1).to_vec()).with_timeout(DEADLINE).topic("a");
    let mut tails = [remote.tail(Start::First), local.tail(Start::First)];
    for tail in &mut tails {
        let early = tokio::time::timeout(Duration::from_millis(50), tail.next()).await;
        assert!(early.is_err(), "the topic does not exist yet");
    }
    append_all(&remote, 3).await;
    for tail in &mut tails {
        for expected in 0..3 {
            let next = tokio::time::timeout(DEADLINE, tail.next()).await.unwrap().unwrap();
            assert_eq!(number(&next), expected);
        }
        assert_eq!((tail.position(), tail.skipped()), (Some(3), 0));
    }
    let mut late = remote.tail(Start::End);
    let nothing = tokio::time::timeout(Duration::from_millis(50), late.next()).await;
    assert!(nothing.is_err(), "the tail starts at the end");
    remote.delete().await.unwrap();
    append_all(&remote, 9).await;
    for tail in tails.iter_mut().chain([&mut late]) {
        let gone = tokio::time::timeout(DEADLINE, tail.next()).await.unwrap();
        // The tail may see the deletion before the topic is recreated.
        let code = gone.unwrap_err().code();
        assert!([ErrorCode::TopicUnknown, ErrorCode::TopicRemade].contains(&code), "{code}");
    }
}

/// Offsets restart in a recreated topic. A client with an offset of the deleted topic gets an
/// error, and neither skips records of the new topic nor modifies it.
#[tokio::test]
async fn offset_of_a_deleted_topic_is_invalid_in_the_recreated_one() {
    let cluster = cluster(1).await;
    let topic = log(&cluster).topic("a");
    let other = log(&cluster).topic("a");
    append_all(&other, 3).await;
    let cursor = topic.cursor("reader");
    assert_eq!(cursor.load().await.unwrap(), None);
    cursor.store(3).await.unwrap();
    let mut tail = topic.tail(Start::Offset(3));
    let nothing = tokio::time::timeout(Duration::from_millis(50), tail.next()).await;
    assert!(nothing.is_err(), "the tail is at the end");
    other.delete().await.unwrap();
    append_all(&other, 8).await;
    let ended = tokio::time::timeout(DEADLINE, tail.next()).await.unwrap();
    // The tail may see the deletion before the topic is recreated.
    let ended = ended.unwrap_err().code();
    assert!([ErrorCode::TopicUnknown, ErrorCode::TopicRemade].contains(&ended), "{ended}");
    let limits = ReadLimits::default();
    let refused = [
        cursor.store(3).await.unwrap_err(),
        cursor.clear().await.unwrap_err(),
        topic.append_at(8, &[record(9)]).await.unwrap_err(),
        topic.read(3, limits).await.unwrap_err(),
        topic.trim(3).await.unwrap_err(),
    ];
    for error in refused {
        assert_eq!((error.code(), error.effect()), (ErrorCode::TopicRemade, Effect::None));
    }
    let view = topic.view().await.unwrap();
    assert_eq!((view.first, view.next, view.cursors), (0, 8, 0));
    assert_eq!(topic.read(3, limits).await.unwrap().records.len(), 5, "now uses the new topic");
    assert_eq!(cursor.load().await.unwrap(), None);
    cursor.store(1).await.unwrap();
}

/// A rebuilt cluster reuses ids and offsets for different records.
#[tokio::test]
async fn offset_of_a_cluster_is_invalid_in_its_replacement() {
    let start = || TestCluster::builder(1).log_groups(1).start();
    let mut former = start().await.unwrap();
    append_all(&log(&former).topic("a"), 3).await;
    let reader = Node::builder("reader").connect(former.node(0).address().unwrap());
    let reader = reader.start().unwrap();
    let topic = Log::new(&reader).with_timeout(DEADLINE).topic("a");
    let cursor = topic.cursor("reader");
    assert_eq!(cursor.load().await.unwrap(), None);
    let mut tail = topic.tail(Start::Offset(3));
    let nothing = tokio::time::timeout(Duration::from_millis(50), tail.next()).await;
    assert!(nothing.is_err(), "the tail is at the end");
    let bookmark: Bookmark = topic.bookmark(3).unwrap().to_string().parse().unwrap();
    former.kill(0);
    let present = start().await.unwrap();
    append_all(&log(&present).topic("a"), 8).await;
    reader.connect(present.node(0).address().unwrap().clone()).unwrap();
    let ended = tokio::time::timeout(DEADLINE, tail.next()).await.unwrap();
    let limits = ReadLimits::default();
    let refused = [
        ended.unwrap_err(),
        cursor.store(3).await.unwrap_err(),
        topic.trim(3).await.unwrap_err(),
        topic.read_at(&bookmark, limits).await.unwrap_err(),
        topic.tail_at(&bookmark).next().await.unwrap_err(),
    ];
    for error in refused {
        assert_eq!((error.code(), error.effect()), (ErrorCode::OtherCluster, Effect::None));
    }
    assert_eq!(topic.read(0, limits).await.unwrap().records.len(), 8);
    assert_eq!(cursor.load().await.unwrap(), None);
    let bookmark = topic.bookmark(5).unwrap();
    assert_eq!(topic.read_at(&bookmark, limits).await.unwrap().records.len(), 3);
    assert_eq!(topic.tail_at(&bookmark).next().await.unwrap().offset, 5);
}

/// A reader that cannot keep up fails, skips the oldest records and counts them, or waits.
#[tokio::test]
async fn slow_reader_fails_skips_or_waits_as_configured() {
    let cluster = cluster(1).await;
    let topic = log(&cluster).topic("a");
    append_all(&topic, 100).await;
    let lag = |records| Lag { records: Some(records), age: None };
    let mut fails = topic.tail(Start::First).on_lag(OnLag::Fail(lag(99)));
    let error = fails.next().await.unwrap_err();
    assert_eq!((error.code(), error.is_retryable()), (ErrorCode::TooSlow, false));
    assert!(error.to_string().starts_with("100 records behind"), "{error}");
    let mut just = topic.tail(Start::First).on_lag(OnLag::Fail(lag(100)));
    assert_eq!(just.next().await.unwrap().offset, 0);
    let mut skips = topic.tail(Start::First).on_lag(OnLag::DropOldest(lag(10)));
    assert_eq!(skips.next().await.unwrap().offset, 90);
    assert_eq!(skips.skipped(), 90);
    // All existing records exceed an age limit of zero.
    let age = Lag { records: None, age: Some(Duration::ZERO) };
    tokio::time::sleep(Duration::from_millis(2)).await;
    let mut young = topic.tail(Start::First).on_lag(OnLag::Fail(age));
    assert_eq!(young.next().await.unwrap_err().code(), ErrorCode::TooSlow);
    let age = Lag { records: None, age: Some(DEADLINE) };
    let mut young = topic.tail(Start::Offset(5)).on_lag(OnLag::DropOldest(age));
    assert_eq!((young.next().await.unwrap().offset, young.skipped()), (5, 0));

    topic.trim(95).await.unwrap();
    // A replica that has not applied the trim yet still returns the old records.
    let end = Instant::now() + DEADLINE;
    let old = loop {
        match topic.tail(Start::Offset(50)).next().await {
            Ok(stored) => assert_eq!(stored.offset, 50),
            Err(error) => break error,
        }
        assert!(Instant::now() < end, "never trimmed");
    };
    assert_eq!(old, Refusal::OffsetTooOld { first: 95 }.into());
    check_skips_trimmed_records(&topic).await;
}

/// Checks that a skipping reader resumes after the trimmed records and reports their number.
async fn check_skips_trimmed_records(topic: &Topic) {
    let lag = Lag { records: Some(1_000), age: None };
    let end = Instant::now() + DEADLINE;
    loop {
        let mut skips = topic.tail(Start::Offset(50)).on_lag(OnLag::DropOldest(lag));
        let offset = skips.next().await.unwrap().offset;
        let skipped = skips.skipped();
        match offset {
            95 => return assert_eq!(skipped, 45),
            other => assert_eq!(other, 50),
        }
        assert!(Instant::now() < end, "never trimmed");
    }
}

/// Records beyond a topic's retention limits are removed automatically, and retained records keep
/// their position, also on disk.
#[tokio::test]
async fn retention_removes_records_by_count_and_by_age() {
    let cluster = cluster(1).await;
    let log = log(&cluster);
    let counted = log.topic("counted");
    counted.create(TopicOptions { records: Some(10), ..Default::default() }).await.unwrap();
    let aged = log.topic("aged");
    let age = Some(Duration::from_secs(1));
    aged.create(TopicOptions { age, ..Default::default() }).await.unwrap();
    append_all(&counted, 100).await;
    append_all(&aged, 5).await;
    let view = counted.view().await.unwrap();
    assert_eq!((view.first, view.next), (90, 100));
    let page = counted.read(90, ReadLimits::default()).await.unwrap();
    assert_eq!(page.records.iter().map(number).collect::<Vec<_>>(), (90..100).collect::<Vec<_>>());
    let end = Instant::now() + DEADLINE;
    while aged.view().await.unwrap().first < 5 {
        assert!(Instant::now() < end, "old records were not removed");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(aged.append(record(5)).await.unwrap().first, 5, "offsets restarted");
}

/// The leader pages out the index of a large topic. Reads find the same records, also after a
/// restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topic_is_read_through_its_paged_index() {
    let mut cluster = TestCluster::builder(1).log_groups(1).start().await.unwrap();
    let topic = log(&cluster).topic("large");
    let append = async |number: u64| {
        // Each record fills an index point.
        let record = Record::new(format!("{number:04096}"));
        (topic.append(record).await.unwrap().first, number)
    };
    let appends = futures_util::stream::iter(0..1_600).map(append).buffer_unordered(32);
    let appended: Vec<(u64, u64)> = appends.collect().await;
    let upkeep = Upkeep { every: Duration::from_millis(20), ..Upkeep::default() };
    zmesh_server::log::keep(&cluster.log_replicas(0)[0], upkeep);
    until("no paging is due", async || {
        let due = cluster.log_replicas(0)[0].read_stale(vec![23].into()).await.ok()?;
        due.response.is_empty().then_some(())
    })
    .await;
    cluster.kill(0);
    cluster.restart(0).await.unwrap();
    let topic = log(&cluster).topic("large");
    for (offset, expected) in appended.into_iter().step_by(97) {
        let page = topic.read(offset, ReadLimits { bytes: 1, records: 1 }).await.unwrap();
        assert_eq!(number(&page.records[0]), expected);
    }
}

/// An idle topic does not pin WAL space that other topics have released: its records are relocated
/// and stay readable.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: replicates 40 MiB"]
async fn idle_topic_does_not_fill_the_disk() {
    const MIB: usize = 1024 * 1024;
    let options = replica::Options { snapshot_bytes: 2 << 20, ..Default::default() };
    let cluster = TestCluster::builder(3).options(options).log_groups(1).start().await.unwrap();
    let upkeep = Upkeep { every: Duration::from_millis(20), slack_bytes: 1 << 20 };
    (0..3).for_each(|node| zmesh_server::log::keep(&cluster.log_replicas(node)[0], upkeep));
    let log = log(&cluster);
    let idle = log.topic("idle");
    append_all(&idle, 100).await;
    let busy = log.topic("busy");
    let options = TopicOptions { bytes: Some(1), ..Default::default() };
    busy.create(options).await.unwrap();
    for _ in 0..40 {
        busy.append(Record::new(vec![7; MIB - 1024])).await.unwrap();
    }
    let end = Instant::now() + DEADLINE;
    let dirs: Vec<_> = (0..3).map(|node| cluster.data_dir(node).with_file_name("log0")).collect();
    while dirs.iter().any(|dir| bytes_of(dir) > 24 * MIB as u64) {
        let bytes: Vec<_> = dirs.iter().map(|dir| bytes_of(dir)).collect();
        assert!(Instant::now() < end, "{bytes:?} bytes of 40 MiB");
        // Only writes trigger snapshots.
        busy.append(Record::new(vec![7; MIB - 1024])).await.unwrap();
    }
    assert_eq!(read_all(&idle).await.iter().map(number).sum::<u64>(), 99 * 50);
}

/// A reader's position and the records both survive a full cluster restart.
#[tokio::test]
async fn cursors_and_records_survive_a_cluster_restart() {
    let mut cluster = cluster(1).await;
    let topic = log(&cluster).topic("a");
    append_all(&topic, 20).await;
    let cursor = topic.cursor("reader");
    assert_eq!(cursor.load().await.unwrap(), None);
    cursor.store(7).await.unwrap();
    let error = cursor.store_if(Some(6), 9).await.unwrap_err();
    assert_eq!(error, Refusal::CursorMismatch { current: 7 }.into());
    cursor.store_if(Some(7), 9).await.unwrap();
    for node in 0..3 {
        cluster.stop(node).await;
    }
    for node in 0..3 {
        cluster.restart(node).await.unwrap();
    }
    assert_eq!(cursor.load().await.unwrap(), Some(9));
    assert_eq!(topic.cursors("", 9).await.unwrap(), [("reader".to_owned(), 9)]);
    let mut tail = topic.tail(Start::Offset(9));
    assert_eq!(number(&tail.next().await.unwrap()), 9);
    cursor.clear().await.unwrap();
    assert_eq!(cursor.load().await.unwrap(), None);
    assert_eq!(topic.offset_at(0).await.unwrap(), 0);
    assert_eq!(topic.offset_at(u64::MAX).await.unwrap(), 20);
}

/// Topics are cheap: thousands share a few Raft groups, each is located by its name, and all are
/// listed in order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: creates 10,000 topics"]
async fn ten_thousand_topics_in_four_raft_groups() {
    const TOPICS: usize = 10_000;
    let cluster = cluster(4).await;
    let log = log(&cluster);
    let append = |number: usize| {
        let topic = log.topic(format!("topic-{number:05}"));
        Box::pin(async move { topic.append(Record::new("x")).await.unwrap() })
    };
    for begin in (0..TOPICS).step_by(1_000) {
        join_in_order((begin..begin + 1_000).map(append).collect()).await;
    }
    let mut names = Vec::new();
    let mut after = String::new();
    loop {
        let page = log.topics("topic-", &after, 1_000).await.unwrap();
        let Some((last, _)) = page.last() else { break };
        after.clone_from(last);
        names.extend(page.into_iter().map(|(name, _)| name));
    }
    let expected: Vec<_> = (0..TOPICS).map(|number| format!("topic-{number:05}")).collect();
    assert_eq!(names, expected);
    let mut found = [0; 4];
    expected.iter().for_each(|name| found[usize::from(group_of(name, 4))] += 1);
    assert!(found.iter().all(|topics| (2_000..3_000).contains(topics)), "{found:?}");
    let some = log.topic("topic-09999").read(0, ReadLimits::default()).await.unwrap();
    assert_eq!(some.records[0].value().as_ref(), b"x");
}

/// Tails and consumers implement `Stream`. After a fatal error, the stream ends.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tails_and_consumers_are_streams() {
    let cluster = cluster(1).await;
    let topic = log(&cluster).topic("numbers");
    append_all(&topic, 5).await;
    let tail = topic.tail(Start::First);
    let all: Vec<u64> = tail.take(5).map(|stored| number(&stored.unwrap())).collect().await;
    assert_eq!(all, [0, 1, 2, 3, 4]);

    let group = topic.group("workers");
    group.create(Start::First, GroupOptions::default()).await.unwrap();
    let mut member = group.consumer("w").join().await.unwrap();
    for offset in 0..5 {
        // Alternate between the stream and the inherent method.
        let delivery = match offset % 2 {
            0 => StreamExt::next(&mut member).await.unwrap().unwrap(),
            _ => member.next().await.unwrap(),
        };
        assert_eq!(delivery.offset, offset);
        delivery.ack().await.unwrap();
    }
    // A tail that has read from the topic ends when the topic is deleted.
    let mut tail = topic.tail(Start::First);
    assert_eq!(number(&tail.next().await.unwrap()), 0);
    topic.delete().await.unwrap();
    let rest =
        tokio::time::timeout(DEADLINE, tail.collect::<Vec<_>>()).await.expect("the stream ends");
    let error = rest.into_iter().find_map(Result::err).unwrap();
    assert_eq!(error.code(), ErrorCode::TopicUnknown);
}
