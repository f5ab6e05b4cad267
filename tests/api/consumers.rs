//! Consumer groups on real nodes: every record is processed while consumers join, leave or crash.
#![expect(clippy::disallowed_methods, reason = "polls for a condition with a deadline")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use zmesh::log::groups::{
    DeadLetter, Group, GroupError, GroupOptions, GroupStatus, Outcome, Start,
};
use zmesh::log::{Log, Record};
use zmesh::route::Filter;
use zmesh::testing::TestCluster;
use zmesh::{Address, ErrorCode, Node};

const DEADLINE: Duration = Duration::from_secs(60);

async fn cluster() -> TestCluster {
    TestCluster::builder(3).log_groups(1).start().await.unwrap()
}

fn log(node: &Node) -> Log {
    Log::new(node).with_timeout(DEADLINE)
}

/// Appends `records` records to the topic `jobs` and creates a consumer group on it.
async fn group(cluster: &TestCluster, records: u64, options: GroupOptions) -> Group {
    let topic = log(cluster.client()).topic("jobs");
    for number in 0..records {
        topic.append(Record::new(number.to_string())).await.unwrap();
    }
    let group = topic.group("workers");
    group.create(Start::First, options).await.unwrap();
    group
}

fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// Waits until the status of a consumer group satisfies `wanted`.
async fn wait_for(group: &Group, wanted: impl Fn(&GroupStatus) -> bool) -> GroupStatus {
    let end = Instant::now() + DEADLINE;
    loop {
        let status = group.status().await.unwrap();
        if wanted(&status) {
            return status;
        }
        assert!(Instant::now() < end, "still {status:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// How often each offset was processed and acknowledged.
#[derive(Default)]
struct Ledger {
    processed: Mutex<BTreeMap<u64, u32>>,
    acked: Mutex<BTreeMap<u64, u32>>,
}

impl Ledger {
    fn note(of: &Mutex<BTreeMap<u64, u32>>, offset: u64) {
        *of.lock().unwrap().entry(offset).or_default() += 1;
    }
}

/// Runs a well-behaved consumer until `go` signals it to leave.
async fn work(group: Group, name: String, ledger: Arc<Ledger>, mut go: watch::Receiver<bool>) {
    let mut member = group.consumer(name).prefetch(4).join().await.unwrap();
    loop {
        let next = tokio::select! {
            _ = go.wait_for(|go| *go) => break,
            next = member.next() => next,
        };
        let delivery = match next {
            Ok(delivery) => delivery,
            Err(error) => {
                assert!(error.is_retryable(), "{error}");
                continue;
            }
        };
        let offset = delivery.offset;
        assert_eq!(delivery.record.value, offset.to_string(), "record does not match its offset");
        Ledger::note(&ledger.processed, offset);
        match delivery.ack().await {
            Ok(()) => Ledger::note(&ledger.acked, offset),
            // Too slow, or the reply was lost: the record is redelivered or already acknowledged.
            Err(error) => assert!(!matches!(error, GroupError::Left), "{error}"),
        }
    }
    member.leave().await.unwrap();
}

/// Runs a consumer that fetches records and is killed with its node before acknowledging any.
fn doomed(address: Address, ledger: Arc<Ledger>) -> tokio::sync::oneshot::Receiver<usize> {
    let (dead, died) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let pending = runtime.block_on(async {
            let node = Node::builder("doomed").connect(address).start().unwrap();
            node.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
            let group = log(&node).topic("jobs").group("workers");
            let mut member = group.consumer("doomed").join().await.unwrap();
            let mut pending = Vec::new();
            while pending.is_empty() {
                pending = member.fetch(5).await.unwrap_or_default();
            }
            pending.iter().for_each(|delivery| Ledger::note(&ledger.processed, delivery.offset));
            let count = pending.len();
            // Simulate a crash: nothing runs after this, not even destructors.
            std::mem::forget((pending, member));
            count
        });
        runtime.shutdown_background();
        dead.send(pending).unwrap();
    });
    died
}

/// Every record is processed and acknowledged despite consumer and replica failures.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_record_is_acknowledged_despite_crashes() {
    const RECORDS: u64 = 400;
    let mut cluster = cluster().await;
    let options = GroupOptions {
        ack_timeout: secs(2),
        session_timeout: secs(2),
        tries_max: 1_000,
        ..GroupOptions::default()
    };
    let group = group(&cluster, 0, options).await;
    let (progress, mut appended) = mpsc::channel(1_000);
    let writer = tokio::spawn({
        let topic = group.topic().clone();
        async move {
            for number in 0..RECORDS {
                topic.append(Record::new(number.to_string())).await.unwrap();
                progress.send(number).await.unwrap();
            }
        }
    });
    let ledger = Arc::new(Ledger::default());
    let (stop, go) = watch::channel(false);
    let (first_leaves, first_goes) = watch::channel(false);
    let start = |name: &str, go: &watch::Receiver<bool>| {
        tokio::spawn(work(group.clone(), name.to_owned(), Arc::clone(&ledger), go.clone()))
    };
    let mut workers = vec![start("w1", &first_goes), start("w2", &go)];
    let address = cluster.node(0).address().unwrap().clone();
    while let Some(number) = appended.recv().await {
        if number == RECORDS / 5 {
            let pending = doomed(address.clone(), Arc::clone(&ledger)).await.unwrap();
            assert!(pending > 0);
        } else if number == RECORDS / 3 {
            first_leaves.send(true).unwrap();
            workers.push(start("w3", &go));
        } else if number == RECORDS / 2 {
            let leader = cluster.log_leader(0).await.unwrap();
            cluster.kill(leader);
            workers.push(start("w4", &go));
        }
    }
    writer.await.unwrap();
    let status = wait_for(&group, |status| status.lag == 0).await;
    stop.send(true).unwrap();
    for worker in workers {
        worker.await.unwrap();
    }
    assert_eq!((status.counts.acked, status.floor, status.dead), (RECORDS, RECORDS, 0));
    // The other consumers left explicitly; the killed one times out.
    let status = wait_for(&group, |status| status.members == 0).await;
    assert!(status.counts.lost > 0 && status.in_flight == 0, "{status:?}");
    let processed = ledger.processed.lock().unwrap();
    assert!(processed.keys().copied().eq(0..RECORDS), "a record was not processed");
    let acked = ledger.acked.lock().unwrap();
    assert!(acked.values().all(|times| *times == 1), "acknowledged twice: {acked:?}");
}

/// A record that keeps failing becomes a dead letter, which can be inspected and requeued.
#[tokio::test]
async fn record_that_always_fails_becomes_a_dead_letter() {
    let cluster = cluster().await;
    let options = GroupOptions { tries_max: 2, ..GroupOptions::default() };
    let group = group(&cluster, 2, options).await;
    let mut member = group.consumer("w1").join().await.unwrap();
    for tries in [1, 2] {
        let delivery = member.next().await.unwrap();
        assert_eq!((delivery.offset, delivery.tries), (0, tries));
        // Dropping a delivery is equivalent to a nack.
        if tries == 1 { delivery.nack(Duration::ZERO).await.unwrap() } else { drop(delivery) }
    }
    let status = wait_for(&group, |status| status.dead == 1).await;
    assert_eq!(status.counts.buried, 1);
    assert_eq!(group.dead_letters(0).await.unwrap(), [DeadLetter { offset: 0, tries: 2 }]);
    let hopeless = member.next().await.unwrap();
    assert_eq!(hopeless.offset, 1);
    hopeless.bury().await.unwrap();

    assert_eq!(group.drop_dead(&[1, 7]).await.unwrap(), [Outcome::Done, Outcome::Stale]);
    assert_eq!(group.requeue(&[0]).await.unwrap(), [Outcome::Done]);
    let again = member.next().await.unwrap();
    assert_eq!((again.offset, again.tries), (0, 1));
    again.ack().await.unwrap();
    member.leave().await.unwrap();
    let status = group.status().await.unwrap();
    assert_eq!((status.lag, status.dead, status.members), (0, 0, 0));
}

/// A leaving consumer finishes the deliveries it has started and releases the prefetched ones.
#[tokio::test]
async fn leaving_consumer_finishes_its_work_and_releases_prefetched_records() {
    let cluster = cluster().await;
    let group = group(&cluster, 6, GroupOptions::default()).await;
    let mut member = group.consumer("w1").prefetch(5).join().await.unwrap();
    let pending = member.next().await.unwrap();
    wait_for(&group, |status| status.in_flight == 6).await;
    let leaving = tokio::spawn(member.leave());
    let status = wait_for(&group, |status| status.available == 5).await;
    assert_eq!((status.members, status.in_flight), (1, 1), "left with a pending delivery");
    pending.ack().await.unwrap();
    leaving.await.unwrap().unwrap();
    let status = group.status().await.unwrap();
    assert_eq!((status.members, status.counts.acked, status.available), (0, 1, 5));

    let mut other = group.consumer("w2").join().await.unwrap();
    let rest = other.fetch(9).await.unwrap().into_iter();
    let rest: Vec<_> = rest.map(|delivery| (delivery.offset, delivery.tries)).collect();
    assert_eq!(rest, [(1, 1), (2, 1), (3, 1), (4, 1), (5, 1)], "unseen records counted as tries");
    drop(other);
    wait_for(&group, |status| status.members == 0).await;
}

/// A hung consumer must neither hold a record forever nor settle its redelivery.
#[tokio::test]
async fn record_of_a_slow_consumer_is_redelivered() {
    let cluster = cluster().await;
    let options = GroupOptions { ack_timeout: secs(3), ..GroupOptions::default() };
    let group = group(&cluster, 1, options).await;
    let mut slow = group.consumer("slow").join().await.unwrap();
    let mut quick = group.consumer("quick").join().await.unwrap();
    let held = slow.next().await.unwrap();
    // The consumer extends its ack timeout once and then hangs.
    held.extend().await.unwrap();
    let again = quick.next().await.unwrap();
    assert_eq!((again.offset, again.tries), (0, 2));
    let stale = held.ack().await.unwrap_err();
    assert_eq!(stale, GroupError::Stale { offset: 0 });
    assert_eq!(stale.code(), ErrorCode::StaleDelivery);
    again.ack().await.unwrap();
    assert_eq!(group.status().await.unwrap().lag, 0);
}

/// Otherwise two processes with the same name would keep evicting each other.
#[tokio::test]
async fn replaced_consumer_gets_an_error() {
    let cluster = cluster().await;
    let options = GroupOptions { session_timeout: secs(8), ..GroupOptions::default() };
    let group = group(&cluster, 0, options).await;
    let mut first = group.consumer("w1").join().await.unwrap();
    let waiting = tokio::spawn(async move { first.next().await });
    wait_for(&group, |status| status.members == 1).await;
    let mut second = group.consumer("w1").join().await.unwrap();
    let record = Record::new("0");
    group.topic().append(record).await.unwrap();
    assert_eq!(second.next().await.unwrap().offset, 0);
    let error = waiting.await.unwrap().unwrap_err();
    assert_eq!(error, GroupError::Replaced { name: "w1".to_owned() });
    let options = GroupOptions { tries_max: 9, ..GroupOptions::default() };
    let differs = group.create(Start::First, options).await.unwrap_err();
    assert_eq!(differs.code(), ErrorCode::GroupDiffers);
}

/// A prefetched record is not delivered after its ack timeout: another consumer may have processed
/// it by then.
#[tokio::test]
async fn expired_prefetched_record_is_not_delivered() {
    let cluster = cluster().await;
    let options = GroupOptions { ack_timeout: secs(1), ..GroupOptions::default() };
    let group = group(&cluster, 3, options).await;
    let mut slow = group.consumer("slow").prefetch(4).join().await.unwrap();
    let first = slow.next().await.unwrap();
    wait_for(&group, |status| status.in_flight == 3).await;
    let mut quick = group.consumer("quick").join().await.unwrap();
    for _ in 0..3 {
        quick.next().await.unwrap().ack().await.unwrap();
    }
    quick.leave().await.unwrap();
    assert!(matches!(first.ack().await, Err(GroupError::Stale { offset: 0 })));
    let topic = log(cluster.client()).topic("jobs");
    let appended = topic.append(Record::new("3")).await.unwrap();
    assert_eq!(slow.next().await.unwrap().offset, appended.first);
}

/// Consumer groups are deleted with their topic, and delivery numbers restart in a recreated topic.
/// An ack for the old record must not settle the new one.
#[tokio::test]
async fn delivery_of_a_deleted_topic_settles_nothing_in_the_recreated_one() {
    let cluster = cluster().await;
    let group = group(&cluster, 1, GroupOptions::default()).await;
    let mut member = group.consumer("w").join().await.unwrap();
    let former = member.next().await.unwrap();
    let topic = log(cluster.client()).topic("jobs");
    topic.delete().await.unwrap();
    topic.append(Record::new("new")).await.unwrap();
    let gone = member.next().await.unwrap_err();
    assert_eq!(gone, GroupError::TopicRemade { topic: "jobs".to_owned() });
    let mut member = group.consumer("w").join().await.unwrap();
    let present = member.next().await.unwrap();
    assert_eq!((present.offset, present.record.value.as_ref()), (0, &b"new"[..]));
    assert_eq!(former.ack().await.unwrap_err().code(), ErrorCode::StaleDelivery);
    present.ack().await.unwrap();
}

/// A read returns a whole batch. Its records share the buffer of that response.
#[tokio::test]
async fn batch_is_not_read_again_for_each_of_its_records() {
    let cluster = cluster().await;
    let group = group(&cluster, 0, GroupOptions::default()).await;
    let records = Vec::from_iter((10..50).map(|number: u64| Record::new(number.to_string())));
    group.topic().append_batch(records.clone()).await.unwrap();
    let mut member = group.consumer("w").join().await.unwrap();
    let mut received = Vec::new();
    for _ in &records {
        received.push(member.next().await.unwrap());
    }
    assert_eq!(Vec::from_iter(received.iter().map(|it| it.record.clone())), records);
    let addresses = Vec::from_iter(received.iter().map(|it| it.record.value.as_ptr().addr()));
    let shared = addresses.windows(2).filter(|pair| pair[0].abs_diff(pair[1]) < 16).count();
    assert!(shared > 0, "every record came in a response of its own");
}
