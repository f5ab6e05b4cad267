//! Consumer groups that are configured, paused, moved and deleted while their consumers run.

use std::time::Duration;

use tokio::time::timeout;
use zmesh::kv::Operation;
use zmesh::log::Record;
use zmesh::log::groups::{Backoff, Group, GroupError, GroupOptions, GroupPolicy, Refusal, Start};
use zmesh::testing::TestCluster;
use zmesh_client::internals::*;
use zmesh_testkit::waiting::DEADLINE;

/// A consumer group with this many records of one key.
async fn queue(records: usize, policy: GroupPolicy) -> (TestCluster, Group) {
    let cluster = TestCluster::builder(1).log_groups(1).start().await.unwrap();
    let group = cluster.log().with_timeout(DEADLINE).topic("jobs").group("workers");
    group.create_with(Start::First, GroupOptions::default(), policy).await.unwrap();
    for _ in 0..records {
        group.topic().append(Record::with_key("ada", "5")).await.unwrap();
    }
    (cluster, group)
}

#[tokio::test]
async fn lower_limits_keep_the_position_and_the_dead_letters() {
    let (_cluster, group) = queue(5, GroupPolicy::default()).await;
    let mut consumer = group.consumer("w").join().await.unwrap();
    consumer.next().await.unwrap().bury().await.unwrap();
    consumer.next().await.unwrap().ack().await.unwrap();
    let failed = consumer.next().await.unwrap();
    let held = consumer.next().await.unwrap();
    failed.nack(Duration::ZERO).await.unwrap();

    let options = GroupOptions { tries_max: 1, pending_max: 1, ..GroupOptions::default() };
    let policy = GroupPolicy::default().backoff(Backoff::new(Duration::ZERO));
    group.create_or_configure(Start::End, options, policy).await.unwrap();
    let status = group.status().await.unwrap();
    assert_eq!((status.options, status.dead, status.lag), (options, 1, 3));
    assert_eq!(group.policy_status().await.unwrap().policy, policy);
    held.ack().await.unwrap();
    for offset in [2, 4] {
        let job = consumer.next().await.unwrap();
        assert_eq!(job.offset, offset);
        job.ack().await.unwrap();
    }
    let reordered = group.configure(options, policy.ordered_by_key(true)).await;
    assert_eq!(reordered, Err(GroupError::Refused(Refusal::Differs)));
}

#[tokio::test]
async fn paused_group_delivers_nothing_until_it_is_resumed() {
    let (_cluster, group) = queue(2, GroupPolicy::default()).await;
    let mut consumer = group.consumer("w").join().await.unwrap();
    let first = consumer.next().await.unwrap();
    group.pause().await.unwrap();
    first.ack().await.unwrap();
    assert!(group.policy_status().await.unwrap().is_paused);
    assert!(group.fetch_as("poller", 1, Duration::ZERO).await.unwrap().is_empty());
    assert!(timeout(Duration::from_millis(200), consumer.next()).await.is_err());
    group.resume().await.unwrap();
    assert_eq!(timeout(DEADLINE, consumer.next()).await.unwrap().unwrap().offset, 1);
}

#[tokio::test]
async fn jobs_run_again_after_a_move_back() {
    let (cluster, group) = queue(3, GroupPolicy::default().ordered_by_key(true)).await;
    let mut consumer = group.consumer("w").join().await.unwrap();
    let mut work = async |offset| {
        let job = timeout(DEADLINE, consumer.next()).await.unwrap().unwrap();
        let committed = cluster.kv().txn().then(Operation::add("n", 1)).then_ack(&job).await;
        assert_eq!((job.offset, committed.unwrap().was_processed), (offset, false));
    };
    work(0).await;
    work(1).await;
    group.move_to(Start::Offset(1)).await.unwrap();
    work(1).await;
    group.move_to(Start::End).await.unwrap();
    assert_eq!(group.status().await.unwrap().lag, 0);
}

#[tokio::test]
async fn poll_creates_a_new_group_but_not_a_deleted_one() {
    let (_cluster, group) = queue(1, GroupPolicy::default()).await;
    let poll =
        async |group: &Group| group.fetch_as("w", 1, Duration::ZERO).await.map(|it| it.len());
    group.delete().await.unwrap();
    assert_eq!(poll(&group).await, Err(GroupError::Refused(Refusal::NoGroup)));
    assert_eq!(poll(&group.topic().group("new")).await, Ok(1));
    group.create(Start::First, GroupOptions::default()).await.unwrap();
    assert_eq!(poll(&group).await, Ok(1));
}

#[tokio::test]
async fn record_that_is_twice_in_a_transaction_counts_once() {
    let (cluster, group) = queue(1, GroupPolicy::default()).await;
    let options = GroupOptions { ack_timeout: Duration::from_secs(1), ..GroupOptions::default() };
    group.configure(options, GroupPolicy::default()).await.unwrap();
    let mut consumer = group.consumer("w").join().await.unwrap();
    let first = consumer.next().await.unwrap();
    let again = consumer.next().await.unwrap();
    let deposit = || cluster.kv().txn().then(Operation::add("balance", 5));
    let both = deposit().then_ack(&first).then(Operation::add("balance", 5)).then_ack(&again);
    assert!(both.await.unwrap().was_processed);
    assert_eq!((first.is_processed(), again.is_processed()), (true, false));
    assert!(!deposit().then_ack(&again).await.unwrap().was_processed);
    assert_eq!(cluster.kv().get("balance").await.unwrap().unwrap().value, "5");
}
