//! Jobs are applied once through restores, promotions and deletions.

use std::time::Duration;

use tokio::time::sleep;
use zmesh::dump::{Counts, Import, Reader};
use zmesh::kv::Error;
use zmesh::log::groups::{Group, GroupError, GroupOptions, GroupPolicy};
use zmesh::log::{Record, Start};
use zmesh::mirror::{self, Mirror, State, What};
use zmesh_client::internals::*;
use zmesh_commands::kv::command::outbox::GroupId;
use zmesh_copies::dump::DumpSelection;
use zmesh_testkit::waiting::until;

use super::operations::{dump, merge};
use super::{Site, delivered_twice, join};
use zmesh_copies::internals::*;

impl Site {
    /// Processes the records of `jobs` until the consumer group has no lag. Returns the offsets
    /// that were delivered, and those that were applied.
    async fn work(&self) -> (Vec<u64>, Vec<u64>) {
        let group = self.log.topic("jobs").group("workers");
        let mut member = join(&group, "bob").await;
        let mut delivered = vec![];
        let mut applied = vec![];
        while group.status().await.unwrap().lag > 0 {
            let job = member.next().await.unwrap();
            delivered.push(job.offset);
            if !self.process(&job).await.unwrap().was_processed {
                applied.push(job.offset);
            }
            self.drained().await;
        }
        (delivered, applied)
    }

    /// Makes a job processed, as it is while its acknowledgement has not reached the log.
    async fn process_unacknowledged(&self, group: &Group, offset: u64) {
        let lineage = group.topic().lineage("workers").await.unwrap().unwrap();
        let id = GroupId { topic: "jobs".into(), name: "workers".to_owned(), id: lineage.id };
        let runs = Vec::from_iter(lineage.runs(offset..offset + 1));
        self.kv.add_processed(&id, &runs).await.unwrap();
        self.kv.add("count", 1).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn restore_applies_each_job_once() {
    let source = Site::start().await;
    let target = Site::start().await;
    let group = source.jobs(&["a"; 5]).await;
    let mut member = join(&group, "ada").await;
    source.process(&member.next().await.unwrap()).await.unwrap();
    let _held = member.next().await.unwrap();
    source.process(&member.next().await.unwrap()).await.unwrap();
    source.process_unacknowledged(&group, 3).await;
    source.drained().await;
    group.topic().trim(1).await.unwrap();
    let dump = dump(&source).await;
    merge(&target, &dump).await;
    merge(&target, &dump).await;
    assert_eq!(target.work().await, (vec![1, 3, 4], vec![1, 4]));
    assert_eq!(target.count().await, 5);
}

/// The dump predates the first transaction, and one of the consumer groups.
#[tokio::test(start_paused = true)]
async fn restored_topic_delivers_to_no_consumer_group_until_its_hold_is_ended() {
    let site = Site::start().await;
    let group = site.jobs(&["a"; 3]).await;
    let (text, counts) = dump(&site).await;
    site.work().await;
    group.topic().delete().await.unwrap();

    for name in ["jobs", "copy"] {
        let mut import =
            Import::new(&site.node).select(DumpSelection::default().topic("jobs", name));
        import.check(|| Reader::new(&text[..])).await.unwrap();
        import.run(Reader::new(&text[..]).unwrap(), counts, &mut |_, _, _| {}).await.unwrap();
        assert!(import.plan().topics[0].is_held);
        let topic = site.log.topic(name);
        topic.group("later").create(Start::First, GroupOptions::default()).await.unwrap();
        let mut workers =
            [join(&topic.group("workers"), "bob").await, join(&topic.group("later"), "eve").await];
        for worker in &mut workers {
            let repeated = tokio::time::timeout(Duration::from_secs(5), worker.next()).await;
            assert!(repeated.is_err(), "the keys already have the effects of this job");
        }
        topic.group("workers").move_to(Start::Offset(2)).await.unwrap();
        topic.cursor(Import::HOLD_CURSOR).clear().await.unwrap();
        assert_eq!(workers[0].next().await.unwrap().offset, 2);
        assert_eq!(workers[1].next().await.unwrap().offset, 0);
    }
}

/// Restores the dump's topic `mails` under a name, and returns the number of records that it lacked.
async fn restore_mails(site: &Site, (text, counts): &(Vec<u8>, Counts), name: &str) -> u64 {
    let mut import = Import::new(&site.node).select(DumpSelection::default().topic("mails", name));
    import.check(|| Reader::new(&text[..])).await.unwrap();
    import.run(Reader::new(&text[..]).unwrap(), *counts, &mut |_, _, _| {}).await.unwrap();
    let planned = &import.plan().topics[0];
    planned.records - planned.existing_records
}

#[tokio::test(start_paused = true)]
async fn restore_brings_back_each_record_that_a_transaction_has_scheduled_once() {
    const MINUTE: Duration = Duration::from_secs(60);
    let site = Site::start().await;
    let mails = site.log.topic("mails");
    mails.append(Record::new("first")).await.unwrap();
    for (value, minutes) in [("lost", 1), ("blocked", 3), ("later", 60), ("later", 60)] {
        let txn = site.kv.txn();
        let existing = mails.clone().existing();
        txn.then_schedule(&existing, Record::new(value), MINUTE * minutes).await.unwrap();
    }
    let dump = dump(&site).await;
    assert_eq!(restore_mails(&site, &dump, "mails").await, 0);
    // One record is deleted with the topic, one then waits for the topic, and two are not due yet.
    sleep(MINUTE * 2).await;
    mails.delete().await.unwrap();
    sleep(MINUTE * 2).await;
    assert_eq!(restore_mails(&site, &dump, "mails").await, 2);

    // The second restore of a copy finds what the first has left in the outbox.
    assert_eq!(restore_mails(&site, &dump, "copy").await, 5);
    site.drained().await;
    sleep(MINUTE).await;
    site.log.topic("copy").delete().await.unwrap();
    assert_eq!(restore_mails(&site, &dump, "copy").await, 3);
    assert_eq!(restore_mails(&site, &dump, "copy").await, 0);

    sleep(MINUTE * 60).await;
    for name in ["mails", "copy"] {
        let mut values = site.values(name).await;
        values.sort();
        assert_eq!(values, ["blocked", "first", "later", "later", "lost"], "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn hold_of_a_restored_topic_survives_a_dump() {
    let source = Site::start().await;
    let target = Site::start().await;
    let group = source.jobs(&["a"]).await;
    group.topic().cursor(Import::HOLD_CURSOR).store(u64::MAX).await.unwrap();
    merge(&target, &dump(&source).await).await;
    let mut worker = join(&target.log.topic("jobs").group("workers"), "bob").await;
    assert!(tokio::time::timeout(Duration::from_secs(5), worker.next()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn blocked_key_makes_a_restore_repeat_no_record() {
    let source = Site::start().await;
    let target = Site::start().await;
    let topic = source.log.topic("jobs");
    let policy = GroupPolicy::default().ordered_by_key(true);
    let group = topic.group("workers");
    group.create_with(Start::First, GroupOptions::default(), policy).await.unwrap();
    let records = ["a", "b", "a", "b", "a", "b"].map(|key| Record::with_key(key, key));
    topic.append_batch(records.into()).await.unwrap();
    let mut member = join(&group, "ada").await;
    member.next().await.unwrap().bury().await.unwrap();
    for _ in 0..2 {
        member.next().await.unwrap().ack().await.unwrap();
    }
    merge(&target, &dump(&source).await).await;
    target.log.topic("jobs").group("workers").requeue(&[0]).await.unwrap();
    let (mut delivered, _) = target.work().await;
    delivered.sort_by_key(|offset| offset % 2);
    assert_eq!(delivered, [0, 2, 4, 5]);
}

#[tokio::test(start_paused = true)]
async fn promotion_applies_no_job_twice_and_supplies_or_reports_missing_records() {
    let source = Site::start().await;
    let target = Site::start().await;
    let group = source.jobs(&["a"; 3]).await;
    source.process(&join(&group, "ada").await.next().await.unwrap()).await.unwrap();
    source.drained().await;
    let all = ["jobs", "receipts"].map(|name| What::Topic(name.to_owned()));
    let all = Vec::from_iter(all.into_iter().chain([What::Keys("count".to_owned())]));
    let run = |what: &What| {
        let mirror = Mirror::new(&source.node, &target.node, what.clone());
        tokio::spawn(async move { mirror.run().await })
    };
    let running = Vec::from_iter(all.iter().map(run));
    until("the copies", async || {
        let reports = zmesh_copies::mirror::reports(&target.node).await.unwrap();
        (reports.iter().filter(|it| it.state == State::Following).count() == 3).then_some(())
    })
    .await;
    // The keys get ahead of both topics, whose mirrors have noticed them.
    sleep(Duration::from_secs(5)).await;
    running[..2].iter().for_each(|task| task.abort());
    let late = source.log.topic("late").existing();
    source.kv.txn().then_append(&late, Record::new("waits")).await.unwrap();
    source.process(&join(&group, "bob").await.next().await.unwrap()).await.unwrap();
    let wanted = source.kv.get("count").await.unwrap();
    until("the keys", async || {
        let count = target.kv.get("count").await.unwrap()?;
        (count.value == wanted.as_ref()?.value).then_some(())
    })
    .await;
    sleep(Duration::from_secs(5)).await;
    running[2].abort();

    let mut promotions = Vec::new();
    for what in &all {
        promotions.push(mirror::promote(&target.node, what).await.unwrap().unwrap());
    }
    assert!(promotions[1].is_consistent(), "{promotions:?}");
    assert_eq!(promotions[2].waiting_records, 1);
    target.work().await;
    assert_eq!(target.count().await, 3);
    assert_eq!(target.values("receipts").await, ["0", "1", "2"]);
}

#[tokio::test(start_paused = true)]
async fn deleted_consumer_group_is_forgotten_and_its_consumers_are_refused() {
    let site = Site::start().await;
    let group = site.jobs(&["a"]).await;
    let kept = site.log.topic("jobs").group("kept");
    let (late, first, _kept_members) = delivered_twice(&kept).await;
    let (zombie, current, _members) = delivered_twice(&group).await;
    for job in [&first, &current] {
        site.process(job).await.unwrap();
    }
    site.drained().await;
    let bytes = async || site.kv.state().await.unwrap().bytes;
    let before = bytes().await;
    group.delete().await.unwrap();
    sleep(Duration::from_secs(70)).await;
    assert!(bytes().await < before);
    for job in [&zombie, &current] {
        let refused = site.process(job).await.unwrap_err();
        assert_eq!(refused, Error::Group(GroupError::Stale { offset: 0 }));
    }
    assert!(site.process(&late).await.unwrap().was_processed);
    let job = join(&group, "bob").await.next().await.unwrap();
    assert!(!site.process(&job).await.unwrap().was_processed);
}

#[tokio::test(start_paused = true)]
async fn merge_feeds_only_the_keys_that_it_changes() {
    let site = Site::start().await;
    for key in ["a", "b", "c"] {
        site.kv.set(key, key).await.unwrap();
    }
    let dump = dump(&site).await;
    site.kv.set("b", "changed").await.unwrap();
    site.kv.create_feed("feed", "", &site.log.topic("changes")).await.unwrap();
    merge(&site, &dump).await;
    site.drained().await;
    assert_eq!(site.values("changes").await, ["b"]);
}
