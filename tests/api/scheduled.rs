//! Scheduled records on real nodes: appended once and never early, through failover, dumps and mirrors.
#![cfg(feature = "testing")]

use std::io::{self, Write};
use std::time::{Duration, UNIX_EPOCH};

use tokio::runtime::Handle;
use tokio::time::Instant;
use zmesh::dump::{Export, Import, Reader};
use zmesh::log::{Record, Refusal, Start, Topic};
use zmesh::mirror::{self, Mirror, What};
use zmesh::replica::session::IdempotencyKey;
use zmesh::testing::{TestCluster, TestClusterBuilder};
use zmesh::transport::memory::Network;
use zmesh_testkit::waiting::{DEADLINE, until};

const HOUR: Duration = Duration::from_secs(3_600);

fn builder(members: usize) -> TestClusterBuilder {
    TestCluster::builder(members).log_groups(1).memory_disks()
}

fn jobs(cluster: &TestCluster) -> Topic {
    cluster.log().with_timeout(DEADLINE).topic("jobs")
}

/// Records whose values are their numbers, padded to 1,000 bytes.
fn numbered(numbers: std::ops::Range<u64>) -> Vec<Record> {
    numbers.map(|number| Record::new(format!("{number:01000}"))).collect()
}

/// Waits until nothing is pending, and returns the numbers of all records.
async fn numbers(topic: &Topic) -> Vec<u64> {
    until("delivery", async || (topic.scheduled_count().await.ok()? == 0).then_some(())).await;
    let mut tail = topic.tail(Start::First);
    let mut all = Vec::new();
    for _ in 0..topic.end().await.unwrap() {
        all.push(str::from_utf8(tail.next().await.unwrap().value()).unwrap().parse().unwrap());
    }
    all
}

async fn restore(text: &[u8], mut import: Import) -> u64 {
    let counts = Reader::new(text).unwrap().check(&mut |_| {}).unwrap();
    import.check(|| Reader::new(text)).await.unwrap();
    import.run(Reader::new(text).unwrap(), counts, &mut |_, _, _| {}).await.unwrap();
    assert_eq!(import.written(), counts);
    import.removed_records()
}

#[tokio::test]
async fn record_is_never_early_and_blocks_nothing() {
    let cluster = builder(3).network(Network::new(1)).start().await.unwrap();
    let topic = jobs(&cluster);
    let delay = Duration::from_millis(200);
    topic.append(Record::new("distant")).deliver_after(HOUR).await.unwrap();
    let mut tail = topic.tail(Start::First);
    let began = Instant::now();
    topic.append(Record::new("now")).await.unwrap();
    topic.append(Record::new("later")).deliver_after(delay).await.unwrap();
    assert_eq!(tail.next().await.unwrap().value(), "now");
    assert_eq!(tail.next().await.unwrap().value(), "later");
    let elapsed = began.elapsed();
    assert!(elapsed >= delay, "{elapsed:?}");
}

#[tokio::test]
async fn records_are_scheduled_once_listed_and_cancelled() {
    let cluster = builder(1).start().await.unwrap();
    let topic = jobs(&cluster);
    let due = UNIX_EPOCH + Duration::from_secs(4_000_000_000);
    let schedule = || {
        let key = IdempotencyKey::new(7, 7);
        topic.append_batch(numbered(0..3)).deliver_at(due).once(key)
    };
    let scheduled = schedule().await.unwrap();
    assert_eq!((schedule().await.unwrap(), scheduled.due), (scheduled, due));
    assert!(topic.cancel_scheduled(scheduled.id + 1).await.unwrap());
    assert!(!topic.cancel_scheduled(scheduled.id + 1).await.unwrap());
    let first = topic.scheduled(0, 1).await.unwrap();
    assert_eq!((first.len(), first[0].id, &first[0].record), (1, scheduled.id, &None));
    let rest = topic.scheduled_with_records(scheduled.id, 9).await.unwrap();
    assert_eq!(rest[0].record.clone().unwrap().record, numbered(2..3)[0]);
    assert_eq!(cluster.log().scheduled_counts().await.unwrap()["jobs"], 2);
    let refused = topic.append(Record::new("x")).deliver_after(Duration::MAX).await;
    assert_eq!(refused, Err(Refusal::ScheduleTooFar.into()));
}

#[tokio::test]
async fn records_are_appended_once_through_a_failover() {
    let mut cluster = builder(3).network(Network::new(1)).start().await.unwrap();
    let topic = jobs(&cluster);
    let delay = Duration::from_millis(100);
    topic.append_batch(numbered(0..2_000)).deliver_after(delay).await.unwrap();
    let leader = cluster.log_leader(0).await.unwrap();
    topic.tail(Start::First).next().await.unwrap();
    cluster.kill(leader);
    assert_eq!(numbers(&topic).await, Vec::from_iter(0..2_000));
}

/// Output that stalls at the first scheduled record until the topic has none left.
struct Stalling(Topic, Vec<u8>, bool);

impl Write for Stalling {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if line.starts_with(br#"{"scheduled""#) && !std::mem::replace(&mut self.2, true) {
            tokio::task::block_in_place(|| Handle::current().block_on(numbers(&self.0)));
        }
        self.1.write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_that_fall_due_during_a_dump_are_restored_once() {
    let source = builder(1).start().await.unwrap();
    let target = builder(1).start().await.unwrap();
    let topic = jobs(&source);
    topic.append_batch(numbered(0..5)).await.unwrap();
    topic.append_batch(numbered(5..700)).deliver_after(Duration::from_secs(1)).await.unwrap();
    let mut out = Stalling(topic, Vec::new(), false);
    Export::new(source.client(), "source").write(&mut out, &mut |_, _, _| {}).await.unwrap();
    restore(&out.1, Import::new(target.client())).await;
    assert_eq!(numbers(&jobs(&target)).await, Vec::from_iter(0..700));
    assert_eq!(restore(&out.1, Import::new(target.client()).merge()).await, 0, "none was lost");
    assert_eq!(numbers(&jobs(&target)).await, Vec::from_iter(0..700), "after a second restore");
}

#[tokio::test]
async fn repeated_restore_reports_a_cancelled_record_but_no_appended_one() {
    let source = builder(1).start().await.unwrap();
    let target = builder(1).start().await.unwrap();
    jobs(&source).append(Record::new("soon")).deliver_after(Duration::from_secs(1)).await.unwrap();
    let distant = jobs(&source).append_batch(numbered(0..2)).deliver_after(HOUR).await.unwrap();
    let mut out = Vec::new();
    Export::new(source.client(), "source").write(&mut out, &mut |_, _, _| {}).await.unwrap();
    restore(&out, Import::new(target.client())).await;
    jobs(&target).tail(Start::First).next().await.unwrap();
    assert_eq!(restore(&out, Import::new(target.client()).merge()).await, 0);
    assert!(jobs(&target).cancel_scheduled(distant.id).await.unwrap());
    assert_eq!(restore(&out, Import::new(target.client()).merge()).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promoted_mirror_has_the_pending_records_of_its_source() {
    let mut source = builder(1).start().await.unwrap();
    let target = builder(1).start().await.unwrap();
    let topic = jobs(&source);
    let copy = jobs(&target);
    let what = What::Topic("jobs".to_owned());
    let distant = topic.append_batch(numbered(10..610)).deliver_after(HOUR).await.unwrap();
    let mirror = Mirror::new(source.client(), target.client(), what.clone());
    let running = tokio::spawn(async move { mirror.run().await });
    let has = async |count| {
        let is_copied = async || (copy.scheduled_count().await.ok()? == count).then_some(());
        until("the pending records", is_copied).await;
    };
    has(600).await;
    assert_eq!(copy.cancel_scheduled(distant.id).await, Err(Refusal::Mirror.into()));
    topic.append_batch(numbered(0..10)).deliver_after(Duration::from_secs(1)).await.unwrap();
    assert!(topic.cancel_scheduled(distant.id).await.unwrap());
    until("the due records", async || (copy.end().await.ok()? == 10).then_some(())).await;
    has(599).await;
    let is_current = async || {
        zmesh_copies::mirror::status(target.client()).await.ok()?.pop().filter(|it| it.lag == 0)
    };
    until("a lag of 0", is_current).await;
    let pending = topic.scheduled_with_records(0, 9).await.unwrap();
    source.kill(0);
    assert!(!mirror::promote(target.client(), &what).await.unwrap().unwrap().is_incomplete);
    running.abort();
    assert_eq!(copy.scheduled_with_records(0, 9).await.unwrap(), pending);
    assert!(copy.cancel_scheduled(distant.id + 1).await.unwrap());
    assert_eq!(copy.end().await.unwrap(), 10);
}
