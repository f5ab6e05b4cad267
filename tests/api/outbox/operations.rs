//! The outbox through failovers, restarts, repeated relays and dumps.

use zmesh::dump::{Counts, Export, Import, Reader};
use zmesh::kv::Operation;
use zmesh::log::{Record, TopicOptions};
use zmesh::replica::Admin;
use zmesh::testing::TestCluster;
use zmesh_client::internals::*;
use zmesh_client::log::request;
use zmesh_commands::log::Append;
use zmesh_commands::log::table::RelayedAppend;
use zmesh_testkit::waiting::{DEADLINE, until};

use super::{Site, join};

#[tokio::test]
async fn jobs_take_effect_once_and_in_order_while_leaders_are_killed() {
    const JOBS: u64 = 24;
    let mut cluster = TestCluster::builder(3).memory_disks().log_groups(2).start().await.unwrap();
    let site = Site::of(cluster.client());
    let group = site.jobs(&["a"; 24]).await;
    let mut member = join(&group, "ada").await;
    let mut committed = Vec::new();
    while (committed.len() as u64) < JOBS {
        let Ok(job) = member.next().await else { continue };
        let outcome = site.process(&job).await.unwrap();
        if outcome.was_processed {
            continue;
        }
        committed.push((job.offset, outcome));
        if committed.len() % 12 == 6 {
            let leader = cluster.leader().await.unwrap();
            cluster.kill(leader);
            cluster.leader().await.unwrap();
            cluster.restart(leader).await.unwrap();
        }
    }
    for (position, (_, outcome)) in (0..).zip(&committed) {
        assert_eq!(outcome.offsets().await.unwrap()[0].1, position..position + 1);
    }
    let offsets = Vec::from_iter(committed.iter().map(|(offset, _)| offset.to_string()));
    assert_eq!(site.values("receipts").await, offsets);
    assert_eq!(site.count().await.cast_unsigned(), JOBS);
}

/// Adding a member takes one change per Raft group, and may be interrupted.
#[tokio::test]
async fn leader_of_the_store_relays_although_the_log_has_not_added_it() {
    let mut cluster = TestCluster::builder(1).memory_disks().log_groups(1).start().await.unwrap();
    let new = cluster.join().await.unwrap();
    let store = Admin::new(cluster.client(), "kv");
    let id = cluster.id(new);
    until("a learner", async || store.add_learner(id, DEADLINE).await.ok()).await;
    until("a voter", async || store.promote(id, DEADLINE).await.ok()).await;
    until("a transfer", async || store.transfer(id, DEADLINE).await.ok()).await;
    until("the new leader", async || (cluster.leader().await.ok()? == new).then_some(())).await;

    let site = Site::of(cluster.client());
    let txn = site.kv.txn().then(Operation::add("count", 1));
    txn.then_append(&site.log.topic("receipts"), Record::new("first")).await.unwrap();
    site.drained().await;
    assert_eq!(site.values("receipts").await, ["first"]);
}

/// Removing a member may be interrupted in the same way.
#[tokio::test]
async fn leader_of_the_store_relays_although_the_log_has_removed_it() {
    let cluster = TestCluster::builder(3).memory_disks().log_groups(1).start().await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let log = Admin::new(cluster.client(), "log0");
    let id = cluster.id(leader);
    until("a removal", async || log.remove(id, DEADLINE).await.ok()).await;

    let site = Site::of(cluster.client());
    let txn = site.kv.txn().then(Operation::add("count", 1));
    txn.then_append(&site.log.topic("receipts"), Record::new("first")).await.unwrap();
    site.drained().await;
    assert_eq!(site.values("receipts").await, ["first"]);
    assert_eq!(cluster.leader().await.unwrap(), leader);
}

/// Returns the topic after a deposed relay has repeated an append, before and after the topic was
/// recreated, and another store has used the same sequence number.
async fn after_repeated_appends() -> Vec<String> {
    let site = Site::start().await;
    site.log.topic("events").create(TopicOptions::default()).await.unwrap();
    let topic = site.log.topic("events");
    let relay = async |source, (first, last), value: &'static str| {
        let append = Append::new("events", 0, &[Record::new(value)]).unwrap();
        let append = RelayedAppend { source, first, last, transactions: Vec::new(), append };
        request::command(&topic.client().await.unwrap(), append).await.unwrap();
    };
    relay(7, (1, 2), "deleted").await;
    topic.delete().await.unwrap();
    relay(7, (1, 2), "repeated").await;
    relay(7, (3, 4), "first").await;
    relay(7, (4, 5), "overlapping").await;
    topic.append(Record::new("plain")).await.unwrap();
    relay(7, (3, 4), "repeated").await;
    topic.append(Record::new("plain")).await.unwrap();
    relay(8, (1, 2), "other store").await;
    site.values("events").await
}

#[tokio::test(start_paused = true)]
async fn log_appends_each_entry_once() {
    let expected = ["first", "plain", "plain", "other store"];
    assert_eq!(after_repeated_appends().await, expected);
    #[cfg(feature = "__mutants")]
    {
        use zmesh_server::mutant::log_appends_duplicates::plant;
        plant(true);
        assert_ne!(after_repeated_appends().await, expected);
        plant(false);
    }
}

#[tokio::test(start_paused = true)]
async fn dump_has_each_record_once_and_restores_feeds_last() {
    let source = Site::start().await;
    let target = Site::start().await;
    let late = source.log.topic("late").existing();
    let changes = source.log.topic("changes");
    source.kv.create_feed("feed", "", &changes).await.unwrap();
    source.kv.set("key", "value").await.unwrap();
    for value in ["one", "two"] {
        source.kv.txn().then_append(&late, Record::new(value)).await.unwrap();
    }
    let mut text = Vec::new();
    let export = Export::new(&source.node, "zmesh");
    let counts = export.write(&mut text, &mut |_, _, _| {}).await.unwrap();
    for _ in 0..2 {
        let mut import = Import::new(&target.node).merge();
        let reader = Reader::new(&text[..]).unwrap();
        import.run(reader, counts, &mut |_, _, _| {}).await.unwrap();
        assert!(target.kv.delete_feed("feed").await.unwrap(), "the feed is restored");
    }
    target.log.topic("late").create(TopicOptions::default()).await.unwrap();
    target.drained().await;
    assert_eq!(target.values("late").await, ["one", "two"]);
    assert_eq!(target.values("changes").await, ["value"]);
}

pub(super) async fn dump(site: &Site) -> (Vec<u8>, Counts) {
    let mut text = Vec::new();
    let export = Export::new(&site.node, "zmesh");
    let counts = export.write(&mut text, &mut |_, _, _| {}).await.unwrap();
    (text, counts)
}

pub(super) async fn merge(site: &Site, (text, counts): &(Vec<u8>, Counts)) {
    let mut import = Import::new(&site.node).merge();
    import.run(Reader::new(&text[..]).unwrap(), *counts, &mut |_, _, _| {}).await.unwrap();
    assert_eq!(import.written(), *counts);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dump_under_load_has_each_transaction_whole_or_not_at_all() {
    let source = Site::start().await;
    source.kv.create_feed("feed", "count", &source.log.topic("changes")).await.unwrap();
    let count = async || {
        let txn = source.kv.txn().then(Operation::add("count", 1));
        txn.then_append(&source.log.topic("events"), Record::new("added")).await.unwrap();
    };
    count().await;
    let load = async {
        loop {
            count().await;
        }
    };
    let dumps = tokio::select! {
        () = load => unreachable!("the load never ends"),
        dumps = async { [dump(&source).await, dump(&source).await, dump(&source).await] } => dumps,
    };
    for dump in &dumps {
        let target = Site::start().await;
        merge(&target, dump).await;
        target.drained().await;
        let changes = target.values("changes").await;
        let events = target.values("events").await;
        let expected = Vec::from_iter((1..=target.count().await).map(|it| it.to_string()));
        assert_eq!((events.len(), changes), (expected.len(), expected));
    }
}

#[tokio::test(start_paused = true)]
async fn merge_into_the_dumped_cluster_adds_a_pending_record_only_if_it_is_lost() {
    let site = Site::start().await;
    let late = site.log.topic("late");
    site.kv.txn().then_append(&late.clone().existing(), Record::new("once")).await.unwrap();
    let dump = dump(&site).await;
    assert_eq!(dump.1.records, 1);
    let merge_and_check = async || {
        merge(&site, &dump).await;
        if site.log.topic("late").view().await.is_err() {
            site.log.topic("late").create(TopicOptions::default()).await.unwrap();
        }
        site.drained().await;
        assert_eq!(site.values("late").await, ["once"]);
    };
    // The record waits, then it is in its topic, and then it was deleted with the topic.
    merge_and_check().await;
    merge_and_check().await;
    late.delete().await.unwrap();
    merge_and_check().await;
    merge_and_check().await;
}
