//! Retry delays and ordering by key, on real nodes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, timeout};
use zmesh::jobs::Jobs;
use zmesh::log::groups::{
    Backoff, Group, GroupError, GroupOptions, GroupPolicy, Job, Refusal, Start,
};
use zmesh::log::{Compaction, Log, Record, Topic, TopicOptions};
use zmesh::testing::TestCluster;
use zmesh_testkit::waiting::until;

const DEADLINE: Duration = Duration::from_secs(60);
/// Far more than a retry is late, and less than a step of the timer wheels with default options.
/// The model of the state machine checks the exact times.
const LATE_MAX: Duration = Duration::from_secs(5);

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

async fn jobs(members: usize) -> (TestCluster, Topic) {
    let cluster = TestCluster::builder(members).log_groups(1).start().await.unwrap();
    let topic = Log::new(cluster.client()).with_timeout(DEADLINE).topic("jobs");
    (cluster, topic)
}

async fn create(topic: &Topic, options: GroupOptions, policy: GroupPolicy) -> Group {
    let group = topic.group("workers");
    group.create_with(Start::First, options, policy).await.unwrap();
    group
}

fn ordered() -> GroupPolicy {
    GroupPolicy::default().ordered_by_key(true).backoff(Backoff::new(ms(5)))
}

#[track_caller]
fn assert_on_time(began: Instant, delay: Duration) {
    let waited = began.elapsed();
    assert!((delay..=delay + LATE_MAX).contains(&waited), "{waited:?} instead of {delay:?}");
}

#[tokio::test]
async fn retry_comes_when_asked() {
    let (_cluster, topic) = jobs(3).await;
    topic.append(Record::new("hello")).await.unwrap();
    let mut member = topic.group("senders").consumer("ada").join().await.unwrap();
    let mut delivery = member.next().await.unwrap();
    for delay in [200, 1, 15, 200].map(ms) {
        let began = Instant::now();
        delivery.nack(delay).await.unwrap();
        delivery = member.next().await.unwrap();
        assert_on_time(began, delay);
    }
}

#[tokio::test]
async fn dropped_and_timed_out_deliveries_follow_the_backoff() {
    let (_cluster, topic) = jobs(3).await;
    topic.append(Record::new("hello")).await.unwrap();
    let backoff = Backoff::new(ms(100)).factor(3.0).maximum(ms(500)).jitter(0.0);
    let options = GroupOptions { ack_timeout: ms(1_000), ..GroupOptions::default() };
    let group = create(&topic, options, GroupPolicy::default().backoff(backoff)).await;
    let mut member = group.consumer("ada").join().await.unwrap();

    let delivery = member.next().await.unwrap();
    let began = Instant::now();
    drop(delivery);
    let delivery = member.next().await.unwrap();
    assert_on_time(began, ms(100));

    let began = Instant::now();
    delivery.retry().await.unwrap();
    let kept = member.next().await.unwrap();
    assert_on_time(began, ms(300));

    let began = Instant::now();
    kept.extend().await.unwrap();
    assert_eq!(member.next().await.unwrap().tries, 4);
    assert_on_time(began, ms(1_000 + 500));
}

#[tokio::test]
async fn policy_is_part_of_a_consumer_groups_identity() {
    let (_cluster, topic) = jobs(1).await;
    let options = GroupOptions::default();
    create(&topic, options, ordered()).await;
    let group = create(&topic, options, ordered()).await;
    assert_eq!(group.policy_status().await.unwrap().policy, ordered());
    assert_eq!(group.create(Start::First, options).await, Err(Refusal::Differs.into()));
    let missing = topic.group("other").policy_status().await;
    assert_eq!(missing, Err(GroupError::Refused(Refusal::NoGroup)));
}

#[tokio::test]
async fn keys_stay_in_order_through_retries_and_a_failover() {
    const RECORDS: u64 = 300;
    let (mut cluster, topic) = jobs(3).await;
    let record = |number: u64| Record::with_key((number % 7).to_string(), "v");
    topic.append_batch((0..RECORDS).map(record).collect()).await.unwrap();
    let options =
        GroupOptions { tries_max: 100, ack_timeout: ms(5_000), ..GroupOptions::default() };
    let group = create(&topic, options, ordered()).await;
    let (done, mut count) = tokio::sync::watch::channel(0);
    let last = Arc::new(Mutex::new(BTreeMap::new()));
    for number in 0..4 {
        let member = group.consumer(format!("w{number}")).prefetch(number);
        let mut member = member.join().await.unwrap();
        let last = last.clone();
        let done = done.clone();
        tokio::spawn(async move {
            while let Ok(delivery) = member.next().await {
                let offset = delivery.offset;
                let key = delivery.offset % 7;
                if offset % 5 == 0 && delivery.tries == 1 {
                    continue;
                }
                tokio::time::sleep(ms(offset % 3)).await;
                let before = last.lock().unwrap().insert(key, offset);
                assert!([offset.checked_sub(7), Some(offset)].contains(&before), "{offset}");
                done.send_modify(|done| *done += u64::from(before != Some(offset)));
                let _may_fail_over = delivery.ack().await;
            }
        });
    }
    timeout(DEADLINE, count.wait_for(|done| *done >= RECORDS / 2)).await.unwrap().unwrap();
    cluster.kill(cluster.log_leader(0).await.unwrap());
    timeout(DEADLINE * 2, count.wait_for(|done| *done == RECORDS)).await.unwrap().unwrap();
}

#[tokio::test]
#[ignore = "full tier: waits for compaction"]
async fn consumer_groups_skip_what_was_compacted_away() {
    let (_cluster, topic) = jobs(1).await;
    let options = GroupOptions::default();
    let plain = topic.group("plain");
    let behind = create(&topic, options, ordered()).await;
    let blocked = topic.group("blocked");
    plain.create(Start::First, options).await.unwrap();
    blocked.create_with(Start::First, options, ordered()).await.unwrap();
    for _ in 0..10 {
        topic.append_batch(vec![Record::with_key("hot", vec![0; 100]); 2_000]).await.unwrap();
    }
    topic.append(Record::with_key("cold", "v")).await.unwrap();
    let mut member = blocked.consumer("ada").join().await.unwrap();
    member.next().await.unwrap().bury().await.unwrap();
    member.leave().await.unwrap();

    let compaction = Compaction { after: Duration::ZERO, dirty_percent: 1, ..Default::default() };
    let options = TopicOptions { compaction: Some(compaction), ..TopicOptions::default() };
    topic.configure(options).await.unwrap();
    let is_unblocked = async || (blocked.status().await.ok()?.dead == 0).then_some(());
    until("the end of the dead letter", is_unblocked).await;
    for group in [plain, behind, blocked] {
        let mut member = group.consumer("ada").join().await.unwrap();
        let mut offsets = Vec::new();
        for _ in 0..2 {
            let delivery = timeout(DEADLINE, member.next()).await.unwrap().unwrap();
            offsets.push(delivery.offset);
            delivery.ack().await.unwrap();
        }
        offsets.sort_unstable();
        assert_eq!(offsets, [19_999, 20_000], "{}", group.name());
        let status = group.status().await.unwrap();
        assert_eq!((status.lag, status.counts.acked, status.counts.skipped), (0, 2, 19_999));
    }
}

/// Prints how long a job takes before and after.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: postpones a million jobs"]
async fn million_postponed_jobs_delay_no_other() {
    const JOBS: u64 = 1_000_000;
    let (cluster, topic) = jobs(1).await;
    let queue = Jobs::of(&cluster.kv().with_timeout(DEADLINE), &topic).into_queue();
    let handle = async |job: Job, waits: bool| {
        if waits {
            job.postpone(Duration::from_secs(86_400)).await?;
        }
        Ok(())
    };
    let _worker = queue.work(handle).concurrency(250).start().await.unwrap();
    let median = async || {
        let mut times = Vec::new();
        for _ in 0..101 {
            let began = Instant::now();
            queue.enqueue(&false).await.unwrap().result::<()>(DEADLINE).await.unwrap();
            times.push(began.elapsed());
        }
        times.sort_unstable();
        times[50]
    };
    let before = median().await;
    for postponed in (1..=100).map(|step| step * JOBS / 100) {
        for _ in 0..JOBS / 100_000 {
            topic.append_batch(vec![Record::new("true"); 1_000]).await.unwrap();
        }
        let summary = async || cluster.log().queues().await.unwrap().remove(0);
        until("all are postponed", async || (summary().await.retrying == postponed).then_some(()))
            .await;
    }
    println!("a job takes {before:?} before, and {:?} after", median().await);
}
