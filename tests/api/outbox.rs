//! Transactions over store and log: keys, records and acknowledgements take effect together, once.

mod copies;
mod feeds;
mod operations;
mod queues;

use std::sync::Arc;
use std::time::Duration;

use zmesh::host::Host;
use zmesh::kv::{Backlog, Condition, Error, Failure, Kv, Operation, OutboxTxn};
use zmesh::log::groups::{Consumer, Delivery, Group, GroupError, GroupOptions, GroupPolicy};
use zmesh::log::{self, Compaction, Log, ReadLimits, Record, Refusal, Start, Topic, TopicOptions};
use zmesh::replica::ReplicaSettings;
use zmesh::transport::memory::Network;
use zmesh::{Address, ErrorCode, Headers, Node};
use zmesh_base::Wall;
use zmesh_client::internals::*;
use zmesh_node::internals::*;
use zmesh_server::internals::*;
use zmesh_storage::wal::MemoryDisk;
use zmesh_testkit::waiting::{DEADLINE, until};
use zmesh_transport::transport::Options;

/// The clients of a cluster.
struct Site {
    node: Node,
    kv: Kv,
    log: Log,
    _host: Option<Host>,
}

impl Site {
    async fn start() -> Self {
        let site = Self::with_log_groups(2).await;
        site.kv.state().await.unwrap();
        site
    }

    /// Starts one member on this thread, so that time can be paused and mistakes planted.
    async fn with_log_groups(groups: u16) -> Self {
        let network = Network::new(1);
        let address = Address::tcp("memory", 7_000);
        // The system's wall clock would stand almost still while paused time advances.
        let wall = Wall::set_by_hand(Duration::from_millis(Wall::system().unix_ms()));
        let node = |name| {
            Node::builder(name).wall(wall.clone()).transport(network.transport(Options::default()))
        };
        let member = node("member").bind(address.clone()).start().unwrap();
        let mut settings = ReplicaSettings::new("/data", vec![member.id().clone()]);
        settings.wal.segment_bytes = 8 << 20;
        settings.wal.reserve_bytes = 0;
        let host = Host::start_on(Arc::new(MemoryDisk::new()), &member, &settings, groups).unwrap();
        Self { _host: Some(host), ..Self::of(&node("client").connect(address).start().unwrap()) }
    }

    fn of(node: &Node) -> Self {
        let kv = Kv::new(node).with_timeout(DEADLINE);
        let log = Log::new(node).with_timeout(DEADLINE);
        Self { node: node.clone(), kv, log, _host: None }
    }

    /// Appends jobs with these keys, and creates their consumer group.
    async fn jobs(&self, keys: &[&'static str]) -> Group {
        let topic = self.log.topic("jobs");
        let records = keys.iter().map(|key| Record::with_key(*key, *key));
        topic.append_batch(records.collect()).await.unwrap();
        let group = topic.group("workers");
        group.create(Start::First, GroupOptions::default()).await.unwrap();
        group
    }

    /// Counts the job in the key `count`, and appends its offset to `receipts`.
    fn process(&self, job: &Delivery) -> OutboxTxn {
        let receipt = Record::new(job.offset.to_string());
        let txn = self.kv.txn().then(Operation::add("count", 1));
        txn.then_append(&self.log.topic("receipts"), receipt).then_ack(job)
    }

    async fn count(&self) -> i64 {
        self.kv.add("count", 0).await.unwrap()
    }

    async fn drained(&self) {
        until("an empty outbox", async || self.kv.outbox().await.unwrap().is_empty().then_some(()))
            .await;
    }

    async fn blocked(&self, topic: &str) -> Backlog {
        let is_wanted = |it: &Backlog| it.topic == topic && it.blocked.is_some();
        until("a reason", async || self.kv.outbox().await.unwrap().into_iter().find(is_wanted))
            .await
    }

    async fn values(&self, topic: &str) -> Vec<String> {
        let records = records(&self.log.topic(topic)).await;
        records.iter().map(|(record, _)| text(&record.value)).collect()
    }
}

async fn records(topic: &Topic) -> Vec<(Record, Headers)> {
    let mut all = Vec::new();
    loop {
        let read = topic.read_with_headers(all.len() as u64, ReadLimits::default());
        let (page, headers) = read.await.unwrap();
        if page.records.is_empty() {
            return all;
        }
        all.extend(page.records.into_iter().map(|stored| stored.record).zip(headers));
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn compacted() -> TopicOptions {
    TopicOptions { compaction: Some(Compaction::default()), ..TopicOptions::default() }
}

async fn join(group: &Group, name: &str) -> Consumer {
    group.consumer(name).join().await.unwrap()
}

/// Returns two deliveries of the next record. Joining under the same name frees the first.
async fn delivered_twice(group: &Group) -> (Delivery, Delivery, [Consumer; 2]) {
    let mut first = join(group, "ada").await;
    let stale = first.next().await.unwrap();
    let mut second = join(group, "ada").await;
    let current = second.next().await.unwrap();
    assert_eq!(stale.offset, current.offset);
    (stale, current, [first, second])
}

#[tokio::test(start_paused = true)]
async fn transaction_changes_keys_appends_and_acknowledges() {
    let site = Site::start().await;
    let group = site.jobs(&["a"]).await;
    let mut member = join(&group, "ada").await;
    let job = member.next().await.unwrap();
    let receipts = site.log.topic("receipts");
    let audit = site.log.topic("audit");
    receipts.append(Record::new("earlier")).await.unwrap();
    let headers = Headers::from_pairs([("tenant", "a")]).unwrap();
    let noted = Record::with_key("k", "v").with_headers(headers.clone());
    let txn = site.process(&job).then_append(&audit, noted);
    let committed = txn.then_append(&receipts, Record::new("more")).await.unwrap();

    let expected = [("receipts".to_owned(), 1..3), ("audit".to_owned(), 0..1)];
    assert_eq!(committed.offsets().await.unwrap(), expected);
    receipts.append(Record::new("later")).await.unwrap();
    assert_eq!(site.values("receipts").await, ["earlier", "0", "more", "later"]);
    assert_eq!(records(&audit).await, [(Record::with_key("k", "v"), headers)]);
    site.drained().await;
    assert_eq!((site.count().await, group.status().await.unwrap().lag), (1, 0));
    job.ack().await.unwrap();
    assert_eq!(site.kv.state().await.unwrap().keys, 1, "the outbox has no keys");
}

#[tokio::test(start_paused = true)]
async fn only_the_branch_that_runs_appends_and_acknowledges() {
    let site = Site::start().await;
    let group = site.jobs(&["a"]).await;
    let mut member = join(&group, "ada").await;
    let job = member.next().await.unwrap();
    let rejected = site.log.topic("rejected");
    let guard = site.kv.lock("ledger", DEADLINE).await.unwrap();
    let fence = guard.fence().clone();
    guard.release().await.unwrap();
    let fenced = site.process(&job).fenced_by(&fence).await.unwrap_err();
    assert_eq!(fenced, Error::Failed(Failure::Fenced));
    let unmet = site.process(&job).when(Condition::exists("open")).await.unwrap();
    assert!(unmet.unmet.is_some() && unmet.offsets().await.unwrap().is_empty());
    assert_eq!((site.kv.outbox().await.unwrap(), group.status().await.unwrap().lag), (vec![], 1));

    let txn = site.process(&job).when(Condition::exists("open")).otherwise_ack(&job);
    txn.otherwise_append(&rejected, Record::new("closed")).await.unwrap();
    site.drained().await;
    assert_eq!(site.values("rejected").await, ["closed"]);
    assert_eq!((site.count().await, group.status().await.unwrap().lag), (0, 0));
}

/// Returns whether a consumer that wakes up long after its record was processed is refused.
async fn zombie_is_refused() -> bool {
    let site = Site::start().await;
    let group = site.jobs(&["a"]).await;
    let (zombie, current, _members) = delivered_twice(&group).await;
    assert!(!site.process(&current).await.unwrap().was_processed);
    site.drained().await;
    site.process(&zombie).await.unwrap().was_processed && site.count().await == 1
}

#[cfg(feature = "__mutants")]
#[tokio::test(start_paused = true)]
async fn store_that_forgets_processes_a_record_twice() {
    zmesh_server::mutant::store_forgets_processed::plant(true);
    assert!(!zombie_is_refused().await);
    zmesh_server::mutant::store_forgets_processed::plant(false);
}

#[tokio::test(start_paused = true)]
async fn record_is_processed_once_whoever_holds_it() {
    assert!(zombie_is_refused().await);

    let site = Site::start().await;
    let group = site.jobs(&["a"]).await;
    let (zombie, current, _members) = delivered_twice(&group).await;
    assert!(!site.process(&zombie).await.unwrap().was_processed);
    site.drained().await;
    assert_eq!(group.status().await.unwrap().lag, 0, "the relay acknowledges by offset");
    assert!(site.process(&current).await.unwrap().was_processed);
}

#[tokio::test(start_paused = true)]
async fn skipped_transaction_tells_which_of_its_jobs_was_processed() {
    let site = Site::start().await;
    let group = site.jobs(&["a", "b"]).await;
    let mut member = group.consumer("ada").prefetch(2).join().await.unwrap();
    let jobs = [member.next().await.unwrap(), member.next().await.unwrap()];
    let paths = jobs.each_ref().map(Delivery::path);
    let run = async |paths: &[String]| {
        let acks = Vec::from_iter(paths.iter().map(|path| serde_json::json!({ "ack": path })));
        let json = serde_json::json!({ "then": acks }).to_string();
        let script = zmesh_server::kv::script::Script::parse(json.as_bytes()).unwrap();
        let outcome = script.run(&site.kv, &site.log).await.unwrap();
        script.condense(&outcome, serde_json::json!({}))
    };
    run(&paths[1..]).await;
    assert_eq!(run(&paths).await["processed"], serde_json::json!([paths[1]]));
    assert!(site.process(&jobs[0]).then_ack(&jobs[1]).await.unwrap().was_processed);
    assert_eq!(jobs.each_ref().map(Delivery::is_processed), [false, true]);
    assert!(!site.process(&jobs[0]).await.unwrap().was_processed && jobs[0].is_processed());
}

/// Other acknowledgements leave gaps between the processed offsets, and a dead letter stays one.
#[tokio::test(start_paused = true)]
async fn memory_of_processed_records_is_bounded_and_spares_dead_letters() {
    let site = Site::start().await;
    let group = site.jobs(&["a"; 100]).await;
    let mut member = join(&group, "ada").await;
    member.next().await.unwrap().bury().await.unwrap();
    let mut sizes = Vec::new();
    for offset in 1..100 {
        let job = member.next().await.unwrap();
        if offset % 2 == 0 {
            job.ack().await.unwrap();
        } else {
            site.kv.txn().then_ack(&job).await.unwrap();
            site.drained().await;
            sizes.push(site.kv.state().await.unwrap().bytes);
        }
    }
    assert!(sizes.iter().all(|size| *size == sizes[0]), "{sizes:?}");
    group.requeue(&[0]).await.unwrap();
    assert!(!site.process(&member.next().await.unwrap()).await.unwrap().was_processed);
}

#[tokio::test(start_paused = true)]
async fn recreated_consumer_group_processes_its_records_again() {
    let site = Site::start().await;
    let group = site.jobs(&["a"]).await;
    let (stale, current, _members) = delivered_twice(&group).await;
    site.process(&current).await.unwrap();
    group.delete().await.unwrap();
    let mut member = join(&group, "bob").await;
    let job = member.next().await.unwrap();
    let refused = site.process(&stale).await.unwrap_err();
    assert_eq!(refused, Error::Group(GroupError::Stale { offset: 0 }));
    assert!(site.process(&current).await.unwrap().was_processed);
    site.drained().await;
    assert_eq!(group.status().await.unwrap().lag, 1, "the old acknowledgement is ignored");
    assert!(!site.process(&job).await.unwrap().was_processed);
}

/// Records that wait behind their key were never delivered, and must not count as settled.
#[tokio::test(start_paused = true)]
async fn ordered_consumer_group_processes_every_relayed_record_in_order() {
    let site = Site::start().await;
    let topic = site.log.topic("jobs");
    let policy = GroupPolicy::default().ordered_by_key(true);
    let group = topic.group("workers");
    group.create_with(Start::First, GroupOptions::default(), policy).await.unwrap();
    for key in ["a", "a", "b", "a"] {
        site.kv.txn().then_append(&topic, Record::with_key(key, key)).await.unwrap();
    }
    let mut member = join(&group, "ada").await;
    for job in [member.next().await.unwrap(), member.next().await.unwrap()] {
        assert!(!site.process(&job).await.unwrap().was_processed, "{}", job.offset);
        site.drained().await;
    }
    for _ in 0..2 {
        assert!(!site.process(&member.next().await.unwrap()).await.unwrap().was_processed);
        site.drained().await;
    }
    assert_eq!(site.values("receipts").await, ["0", "2", "1", "3"]);
}

#[tokio::test(start_paused = true)]
async fn records_wait_for_a_missing_topic_and_block_no_other() {
    let site = Site::start().await;
    let missing = site.log.within(Duration::from_secs(1)).topic("missing").existing();
    let txn = site.kv.txn().then_append(&missing, Record::new("one"));
    let committed = txn.then_append(&site.log.topic("other"), Record::new("two")).await.unwrap();
    assert_eq!(committed.offsets().await.unwrap_err().code(), ErrorCode::NotRelayed);
    let backlog = site.blocked("missing").await;
    assert_eq!((backlog.records, backlog.blocked.unwrap()), (1, Refusal::TopicUnknown.to_string()));
    assert_eq!(site.values("other").await, ["two"]);

    missing.create(TopicOptions::default()).await.unwrap();
    site.drained().await;
    assert_eq!(committed.offsets().await.unwrap()[0], ("missing".to_owned(), 0..1));
}

#[cfg(feature = "__mutants")]
#[tokio::test(start_paused = true)]
async fn relay_that_trims_too_early_loses_records() {
    zmesh_server::mutant::relay_trims_unconfirmed::plant(true);
    let site = Site::start().await;
    let missing = site.log.topic("missing").existing();
    site.kv.txn().then_append(&missing, Record::new("lost")).await.unwrap();
    site.drained().await;
    zmesh_server::mutant::relay_trims_unconfirmed::plant(false);
}

#[tokio::test(start_paused = true)]
async fn refused_record_waits_until_it_is_discarded() {
    let site = Site::start().await;
    let topic = site.log.topic("state").existing();
    let mut committed = Vec::new();
    for record in [Record::with_key("k", "1"), Record::new("2"), Record::with_key("k", "3")] {
        committed.push(site.kv.txn().then_append(&topic, record).await.unwrap());
    }
    topic.create(compacted()).await.unwrap();
    committed[0].offsets().await.unwrap();
    let is_keyless = |it: Backlog| it.blocked == Some(Refusal::KeyMissing.to_string());
    until("the reason", async || is_keyless(site.blocked("state").await).then_some(())).await;
    let pending = site.kv.pending_records("state").await.unwrap();
    assert_eq!((pending.len(), &pending[0].record), (2, &Record::new("2")));

    assert_eq!(site.kv.discard_pending("state", pending[0].revision).await.unwrap(), 1);
    site.drained().await;
    assert_eq!(site.values("state").await, ["1", "3"]);
    assert!(matches!(committed[1].offsets().await, Err(Error::OffsetsUnknown { .. })));
}

#[tokio::test(start_paused = true)]
async fn record_that_a_topic_would_refuse_fails_before_anything_changes() {
    let site = Site::start().await;
    let topic = site.log.topic("state");
    topic.create(TopicOptions { record_bytes_max: 4, ..compacted() }).await.unwrap();
    for (record, refusal) in [
        (Record::new("v"), Refusal::KeyMissing),
        (Record::with_key("k", "long"), Refusal::TooLarge { limit: 4 }),
    ] {
        let txn = site.kv.txn().then(Operation::set("k", "v")).then_append(&topic, record);
        assert_eq!(txn.await.unwrap_err(), Error::Log(log::Error::Refused(refusal)));
    }
    assert_eq!(site.kv.state().await.unwrap().bytes, 0);
}

#[tokio::test(start_paused = true)]
async fn cluster_without_a_log_refuses() {
    let site = Site::with_log_groups(0).await;
    let kv = &site.kv;
    let topic = site.log.topic("events");
    let txn = kv.txn().then(Operation::set("k", "v")).then_append(&topic, Record::new("v"));
    assert_eq!(txn.await.unwrap_err().code(), ErrorCode::NoReplica);
    assert_eq!(kv.create_feed("feed", "", &topic).await.unwrap_err().code(), ErrorCode::NoReplica);
    assert_eq!(kv.state().await.unwrap().bytes, 0);
}
