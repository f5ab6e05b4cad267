//! Queues keep what is unprocessed and nothing else, and transactions schedule their follow-ups.

use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use zmesh::access::{Account, Change};
use zmesh::keys::Role;
use zmesh::kv::Operation;
use zmesh::log::groups::{Group, GroupOptions, GroupPolicy};
use zmesh::log::{self, HolderKind, QueueOptions, Record, Refusal, Start, Topic, TopicOptions};
use zmesh::mirror::{self, ClusterMirror, State};
use zmesh::{ErrorCode, NodeId};
use zmesh_testkit::waiting::until;

use super::operations::{dump, merge};
use super::{Site, join};

impl Site {
    /// Creates the queue `jobs`, with a consumer group that is ordered by key.
    async fn queue(&self, options: TopicOptions) -> (Topic, Group) {
        let topic = self.log.topic("jobs");
        let policy = GroupPolicy::default().ordered_by_key(true);
        topic.create(options).await.unwrap();
        topic.configure_queue(QueueOptions::JOBS).await.unwrap();
        let group = topic.group("workers");
        group.create_with(Start::First, GroupOptions::default(), policy).await.unwrap();
        (topic, group)
    }
}

async fn until_first_is(topic: &Topic, first: u64) {
    until("the first offset", async || (topic.view().await.unwrap().first == first).then_some(()))
        .await;
}

async fn holder(topic: &Topic) -> Option<(HolderKind, String, u64)> {
    topic.queue_status().await.unwrap().held_by.map(|it| (it.kind, it.name, it.offset))
}

#[tokio::test(start_paused = true)]
async fn record_stays_until_every_consumer_group_and_cursor_has_finished_it() {
    let site = Site::start().await;
    let topic = site.log.topic("jobs");
    topic.configure_queue(QueueOptions::JOBS).await.unwrap();
    topic.append_batch(vec![Record::new("job"); 3]).await.unwrap();
    sleep(Duration::from_secs(60)).await;
    assert_eq!((topic.view().await.unwrap().first, holder(&topic).await), (0, None));

    let fast = topic.group("fast");
    let slow = topic.group("slow");
    topic.cursor("audit").store(2).await.unwrap();
    slow.create(Start::First, GroupOptions::default()).await.unwrap();
    let mut member = join(&fast, "ada").await;
    for _ in 0..3 {
        member.next().await.unwrap().ack().await.unwrap();
    }
    assert_eq!(holder(&topic).await, Some((HolderKind::Group, "slow".to_owned(), 0)));
    slow.delete().await.unwrap();
    until_first_is(&topic, 2).await;
    assert_eq!(holder(&topic).await, Some((HolderKind::Cursor, "audit".to_owned(), 2)));
}

#[tokio::test(start_paused = true)]
async fn blocked_key_does_not_pin_later_records() {
    let site = Site::start().await;
    let (topic, group) =
        site.queue(TopicOptions { bytes: Some(1 << 20), ..TopicOptions::default() }).await;
    let mut member = join(&group, "ada").await;
    topic
        .append_batch(vec![Record::with_key("bad", "first"), Record::with_key("bad", "second")])
        .await
        .unwrap();
    member.next().await.unwrap().bury().await.unwrap();
    // Five times the limit.
    for _ in 0..100 {
        until("space", async || {
            topic.append(Record::with_key("good", vec![0; 50 << 10])).await.ok()
        })
        .await;
        member.next().await.unwrap().ack().await.unwrap();
    }
    assert_eq!(holder(&topic).await, Some((HolderKind::DeadLetter, "workers".to_owned(), 0)));
    let later = topic.group("later");
    let mut reader = join(&later, "bob").await;
    while later.status().await.unwrap().lag > 0 {
        reader.next().await.unwrap().ack().await.unwrap();
    }
    assert_eq!(later.status().await.unwrap().counts.skipped, 0, "a gap is no loss");
    group.requeue(&[0]).await.unwrap();
    for value in ["first", "second"] {
        let job = member.next().await.unwrap();
        assert_eq!(job.record.value, value);
        job.ack().await.unwrap();
    }
    until_first_is(&topic, 102).await;
}

#[tokio::test(start_paused = true)]
async fn full_queue_discards_its_finished_records_however_many_are_blocked() {
    // Of each 100 records, so many are blocked. In the last cases, one batch exceeds the limit.
    for (blocked, batch) in [(50, 100), (90, 100), (1, 300), (60, 300)] {
        let site = Site::start().await;
        let (topic, group) =
            site.queue(TopicOptions { bytes: Some(128 << 10), ..TopicOptions::default() }).await;
        let key = |at: usize| if at % 100 < blocked { "bad".to_owned() } else { at.to_string() };
        let records = Vec::from_iter((0..batch).map(|at| Record::with_key(key(at), vec![0; 450])));
        let mut appended = 0;
        while topic.append_batch(records.clone()).await.is_ok() {
            appended += batch;
        }
        let mut member = join(&group, "ada").await;
        member.next().await.unwrap().bury().await.unwrap();
        for _ in 0..appended / 100 * (100 - blocked) {
            member.next().await.unwrap().ack().await.unwrap();
        }
        until("space", async || topic.append(Record::new("more")).await.ok()).await;
        let waiting = group.policy_status().await.unwrap().blocked_records;
        assert_eq!(waiting + 1, (appended / 100 * blocked) as u64);
    }
}

#[tokio::test(start_paused = true)]
async fn full_queue_rejects_appends_while_the_outbox_and_scheduled_records_wait() {
    let site = Site::start().await;
    let (topic, group) =
        site.queue(TopicOptions { records: Some(2), ..TopicOptions::default() }).await;
    topic.append(Record::new("scheduled")).deliver_after(Duration::from_secs(5)).await.unwrap();
    topic.append_batch(vec![Record::new("plain"); 2]).await.unwrap();
    let refused = topic.append(Record::new("refused")).await.unwrap_err();
    assert_eq!(refused, log::Error::Refused(Refusal::TopicFull));
    site.kv.txn().then_append(&topic, Record::new("emitted")).await.unwrap();
    site.blocked("jobs").await;
    sleep(Duration::from_secs(10)).await;
    assert!(topic.queue_status().await.unwrap().is_full);
    assert_eq!((topic.view().await.unwrap().next, topic.scheduled_count().await.unwrap()), (2, 1));

    let mut member = join(&group, "ada").await;
    let mut values = Vec::new();
    for _ in 0..4 {
        let job = member.next().await.unwrap();
        values.push(job.record.value.clone());
        job.ack().await.unwrap();
    }
    values.sort();
    assert_eq!(values, ["emitted", "plain", "plain", "scheduled"]);
}

#[tokio::test(start_paused = true)]
async fn queue_over_its_limit_loses_no_job_to_a_restore_or_to_plain_retention() {
    let source = Site::start().await;
    let target = Site::start().await;
    let options = TopicOptions { records: Some(2), ..TopicOptions::default() };
    let (topic, _) = source.queue(options).await;
    topic.append_batch(vec![Record::new("job"); 5]).await.unwrap();
    let refused = topic.configure_queue(QueueOptions::default()).await.unwrap_err();
    assert_eq!(refused, log::Error::Refused(Refusal::TopicFull));
    merge(&target, &dump(&source).await).await;
    let view = target.log.topic("jobs").view().await.unwrap();
    assert_eq!((view.first, view.next, view.options), (0, 5, options));
}

#[tokio::test(start_paused = true)]
async fn late_worker_cannot_undo_a_later_job_of_its_key() {
    let site = Site::start().await;
    let (topic, group) = site.queue(TopicOptions::default()).await;
    let keys = ["blocked", "blocked", "a", "a"];
    topic.append_batch(keys.map(|key| Record::with_key(key, key)).into()).await.unwrap();
    let mut late = join(&group, "ada").await;
    late.next().await.unwrap().bury().await.unwrap();
    let stale = late.next().await.unwrap();
    let mut member = join(&group, "ada").await;
    member.next().await.unwrap().ack().await.unwrap();
    assert!(!site.process(&member.next().await.unwrap()).await.unwrap().was_processed);
    assert!(site.process(&stale).await.unwrap().was_processed);
    assert_eq!(site.count().await, 1);
}

#[tokio::test(start_paused = true)]
async fn transaction_schedules_a_record_once_and_never_early() {
    let site = Site::start().await;
    let delay = Duration::from_secs(20);
    let group = site.jobs(&["a"]).await;
    let reminders = site.log.topic("reminders");
    let mut member = join(&group, "ada").await;
    let job = member.next().await.unwrap();
    let start = Instant::now();
    for _ in 0..2 {
        site.process(&job).then_schedule(&reminders, Record::new("pay"), delay).await.unwrap();
    }
    site.kv.txn().then_schedule(&site.log.topic("other"), Record::new("x"), delay).await.unwrap();
    assert_eq!(site.kv.discard_scheduled("other").await.unwrap(), 1);
    assert_eq!(site.kv.scheduled_counts().await.unwrap(), [("reminders".to_owned(), 1)].into());

    let restored = Site::start().await;
    merge(&restored, &dump(&site).await).await;
    until("the record", async || reminders.view().await.ok().filter(|it| it.next > 0)).await;
    assert!(start.elapsed() >= delay);
    sleep(delay * 2).await;
    for site in [site, restored] {
        assert_eq!(site.values("reminders").await, ["pay"]);
        assert_eq!(
            site.log.topic("other").view().await.unwrap_err().code(),
            ErrorCode::TopicUnknown
        );
    }
}

fn mirror_all(mirror: ClusterMirror) -> JoinHandle<mirror::MirrorError> {
    tokio::spawn(async move { mirror.run().await })
}

/// The source is lost at each moment of the first copy of a topic.
#[tokio::test(start_paused = true)]
async fn promotion_has_the_records_of_its_keys_or_says_so() {
    for steps in 0..12 {
        let source = Site::start().await;
        let target = Site::start().await;
        let emit = source.kv.txn().then(Operation::add("count", 1));
        emit.then_append(&source.log.topic("events"), Record::new("added")).await.unwrap();
        source.drained().await;
        let running = mirror_all(ClusterMirror::new(&source.node, &target.node));
        while target.log.topic("events").view().await.is_err() {
            sleep(Duration::from_millis(1)).await;
        }
        for _ in 0..steps {
            target.kv.get("count").await.unwrap();
        }
        running.abort();
        mirror::promote_all(&target.node).await.unwrap();
        let is_consistent = mirror::promote_all(&target.node).await.unwrap().is_consistent();
        let next = target.log.topic("events").append(Record::new("writable")).await.unwrap();
        assert!(
            !is_consistent || target.values("events").await.len() == 2,
            "after {steps} steps: {next:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn failback_keeps_what_the_other_cluster_has_deleted_and_revoked() {
    let east = Site::start().await;
    let west = Site::start().await;
    let fired = NodeId::new("fired").unwrap();
    east.jobs(&["a"]).await;
    east.node
        .access()
        .change([Change::AddIdentity(fired.clone(), Account::new(Role::Client))])
        .await
        .unwrap();
    let refused = ClusterMirror::new(&west.node, &east.node).run().await;
    assert!(matches!(refused, mirror::MirrorError::InUse(_)), "{refused}");

    west.kv.set("count", "1").await.unwrap();
    west.node
        .access()
        .change([Change::AddIdentity(NodeId::new("hired").unwrap(), Account::new(Role::Client))])
        .await
        .unwrap();
    let _running = mirror_all(ClusterMirror::new(&west.node, &east.node).replace());
    sleep(Duration::from_secs(5)).await;
    assert!(mirror::promote_all(&east.node).await.unwrap().is_consistent());
    assert_eq!(east.log.topic("jobs").view().await.unwrap_err().code(), ErrorCode::TopicUnknown);
    let policy = east.node.access().read().await.unwrap();
    assert_eq!(Vec::from_iter(policy.identities.keys().map(NodeId::as_str)), ["hired"]);
    zmesh_copies::mirror::force_undo(&east.node, &mirror::What::Topic("jobs".to_owned()))
        .await
        .unwrap();
    assert_eq!(east.values("jobs").await, ["a"]);
}

#[tokio::test(start_paused = true)]
async fn whole_cluster_is_promoted_with_its_queue_pause_feed_and_waiting_records() {
    let source = Site::start().await;
    let target = Site::start().await;
    let (topic, group) = source.queue(TopicOptions::default()).await;
    source.kv.create_feed("feed", "count", &source.log.topic("changes")).await.unwrap();
    topic.append_batch(vec![Record::new("job"); 2]).await.unwrap();
    let missing = source.log.topic("missing").existing();
    source
        .kv
        .txn()
        .then(Operation::add("count", 1))
        .then_append(&missing, Record::new("waits"))
        .await
        .unwrap();
    group.pause().await.unwrap();
    let running = mirror_all(ClusterMirror::new(&source.node, &target.node));
    until("the copies", async || {
        let reports = zmesh_copies::mirror::reports(&target.node).await.unwrap();
        (reports.iter().filter(|it| it.state == State::Following).count() == 3).then_some(())
    })
    .await;
    sleep(Duration::from_secs(5)).await;

    let promotion = mirror::promote_all(&target.node).await.unwrap();
    assert!(promotion.is_consistent(), "{promotion:?}");
    assert!(matches!(running.await.unwrap(), mirror::MirrorError::Ended(_)));
    let copy = target.log.topic("jobs");
    assert_eq!(copy.queue_status().await.unwrap().options, QueueOptions::JOBS);
    assert!(copy.group("workers").policy_status().await.unwrap().is_paused);
    target.kv.add("count", 1).await.unwrap();
    target.log.topic("missing").create(TopicOptions::default()).await.unwrap();
    target.drained().await;
    assert_eq!(target.values("changes").await, ["1", "2"]);
    assert_eq!(target.values("missing").await, ["waits"]);
}

#[tokio::test(start_paused = true)]
async fn hold_of_a_mirror_that_has_stopped_can_be_released() {
    let site = Site::start().await;
    let standby = Site::start().await;
    let (topic, group) = site.queue(TopicOptions::default()).await;
    let mirror =
        mirror::Mirror::new(&site.node, &standby.node, mirror::What::Topic("jobs".to_owned()));
    tokio::select! {
        error = mirror.run() => panic!("{error}"),
        () = sleep(Duration::from_secs(10)) => {}
    }
    topic.append(Record::new("job")).await.unwrap();
    join(&group, "ada").await.next().await.unwrap().ack().await.unwrap();
    let (kind, name, offset) = holder(&topic).await.unwrap();
    assert_eq!((kind, offset), (HolderKind::Copy, 0));
    topic.release_hold(&name).await.unwrap();
    until_first_is(&topic, 1).await;
}
