//! Promotion, failback and undo, between clusters of one member each.

use std::time::Duration;

use tokio::task::JoinHandle;
use zmesh::dump::{Export, Import, Reader};
use zmesh::kv::{Kv, Operation};
use zmesh::log::groups::{Consumer, GroupOptions, GroupPolicy};
use zmesh::log::{self, Compaction, Record, Refusal, Start, Topic, TopicOptions};
use zmesh::mirror::{self, Mirror, MirrorError, State, What};
use zmesh::testing::TestCluster;
use zmesh_node::internals::*;
use zmesh_testkit::waiting::{DEADLINE, until};

use super::{all, append, keys, wait_for_same_keys, wait_for_same_records};

struct Site {
    cluster: TestCluster,
    kv: Kv,
}

impl Site {
    async fn start() -> Self {
        let cluster = TestCluster::builder(1).log_groups(2).start().await.unwrap();
        Self { kv: cluster.kv().with_timeout(DEADLINE), cluster }
    }

    fn topic(&self, name: &str) -> Topic {
        self.cluster.log().with_timeout(DEADLINE).topic(name)
    }

    fn orders(&self) -> Topic {
        self.topic("orders")
    }

    fn mirror_of(&self, source: &Self, what: &What) -> Mirror {
        Mirror::new(source.cluster.client(), self.cluster.client(), what.clone())
    }

    async fn promote(&self, what: &What) -> mirror::Promotion {
        mirror::promote(self.cluster.client(), what).await.unwrap().unwrap()
    }

    async fn wait_for(&self, what: &What, state: State) -> zmesh_copies::mirror::Status {
        until("the mirror's state", async || {
            let reports = zmesh_copies::mirror::reports(self.cluster.client()).await.ok()?;
            let found = reports.into_iter().find(|it| it.status.what == *what && it.state == state);
            found.map(|report| report.status)
        })
        .await
    }
}

fn orders() -> What {
    What::Topic("orders".to_owned())
}

fn users() -> What {
    What::Keys("users/".to_owned())
}

fn run(mirror: Mirror) -> JoinHandle<MirrorError> {
    tokio::spawn(async move { mirror.run().await })
}

async fn exit_of(running: JoinHandle<MirrorError>) -> MirrorError {
    tokio::time::timeout(DEADLINE, running).await.unwrap().unwrap()
}

async fn stop(running: JoinHandle<MirrorError>) {
    running.abort();
    running.await.unwrap_err();
}

async fn offsets(topic: &Topic) -> Vec<u64> {
    all(topic).await.iter().map(|(stored, _)| stored.offset).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_and_failback_lose_no_record_and_no_position() {
    let (east, west) = tokio::join!(Site::start(), Site::start());
    append(&east.orders(), 0..5).await;
    east.kv.set("users/1", "ada").await.unwrap();
    east.orders().cursor("reader").store(3).await.unwrap();
    let options = GroupOptions { tries_max: 2, ..GroupOptions::default() };
    east.orders().group("clerks").create(Start::Offset(4), options).await.unwrap();
    let running = [orders(), users()].map(|what| run(west.mirror_of(&east, &what)));
    wait_for_same_keys(&east.kv, &west.kv).await;
    let floor = async |site: &Site| Some(site.orders().group("clerks").status().await.ok()?.floor);
    until("the position", async || (floor(&west).await == Some(4)).then_some(())).await;
    let refused = west.orders().delete().await.unwrap_err();
    assert_eq!(refused, log::Error::Refused(Refusal::Mirror));
    for running in running {
        stop(running).await;
    }

    // East accepts writes that are never copied. The mirror had seen how far the topic goes.
    append(&east.orders(), 5..8).await;
    east.kv.set("users/12", "only in the east").await.unwrap();
    let key = "_mirror/topics/orders";
    let stored = west.kv.get(key).await.unwrap().unwrap().value;
    let mut checkpoint: serde_json::Value = serde_json::from_slice(&stored).unwrap();
    checkpoint["end"] = 8.into();
    west.kv.set(key, checkpoint.to_string()).await.unwrap();
    let promotion = west.promote(&orders()).await;
    assert_eq!((promotion.not_copied, promotion.next_offset), (5..8, Some(8)));
    assert_eq!(west.promote(&orders()).await.not_copied, 5..8, "the report can be repeated");
    west.promote(&users()).await;
    west.kv.set("users/13", "written in the west").await.unwrap();

    // The skipped offsets come along, although no record follows them yet.
    let running = [orders(), users()].map(|what| run(east.mirror_of(&west, &what).replace()));
    let is_copy = async || east.orders().cursor("_mirror").load().await.ok().flatten();
    until("the replacement", is_copy).await;
    wait_for_same_records(&west.orders(), &east.orders()).await;
    assert_eq!(west.orders().append(Record::new("west")).await.unwrap().first, 8);
    assert_eq!(west.orders().cursor("reader").load().await.unwrap(), Some(3));
    assert_eq!(west.orders().group("clerks").status().await.unwrap().options, options);
    let mut clerk = west.orders().group("clerks").consumer("ada").join().await.unwrap();
    for offset in [4, 8] {
        let delivery = clerk.next().await.unwrap();
        assert_eq!(delivery.offset, offset);
        delivery.ack().await.unwrap();
    }
    until("the position", async || (floor(&east).await == Some(9)).then_some(())).await;
    wait_for_same_keys(&west.kv, &east.kv).await;
    let kept = east.cluster.log().topics("orders.replaced-", "", 9).await.unwrap();
    assert_eq!(offsets(&east.topic(&kept[0].0)).await, [0, 1, 2, 3, 4, 5, 6, 7]);

    for (what, running) in [orders(), users()].iter().zip(running) {
        assert!(east.promote(what).await.not_copied.is_empty() || *what == users());
        assert!(matches!(exit_of(running).await, MirrorError::Ended(_)));
    }
    append(&east.orders(), 9..10).await;
    east.kv.set("users/14", "back in the east").await.unwrap();
    let _running = [orders(), users()].map(|what| run(west.mirror_of(&east, &what).replace()));
    wait_for_same_records(&east.orders(), &west.orders()).await;
    assert_eq!(offsets(&west.orders()).await, [0, 1, 2, 3, 4, 8, 9]);
    wait_for_same_keys(&east.kv, &west.kv).await;
    assert_eq!(keys(&west.kv).await.len(), 3);
}

/// The copy of the topic still has the job as pending when the keys that contain it arrive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_job_that_the_keys_contain_does_not_run_again() {
    let (east, west, restored) = tokio::join!(Site::start(), Site::start(), Site::start());
    east.orders().group("clerks").create(Start::First, GroupOptions::default()).await.unwrap();
    let work = async |site: &Site, last: &str| {
        let mut clerk = site.orders().group("clerks").consumer("ada").join().await.unwrap();
        loop {
            let job = clerk.next().await.unwrap();
            site.kv.txn().then(Operation::add("users/paid", 1)).then_ack(&job).await.unwrap();
            if job.record.value == last {
                return site.kv.get("users/paid").await.unwrap().unwrap().value;
            }
        }
    };
    let [topic, keys] = [orders(), users()].map(|what| run(west.mirror_of(&east, &what)));
    until("the keys hold the topic's records", async || {
        let stored = west.kv.get("_mirror/keys/users/").await.ok()??.value;
        let checkpoint: serde_json::Value = serde_json::from_slice(&stored).ok()?;
        checkpoint["outbox"]["held_after"].as_u64()
    })
    .await;
    east.orders().append(Record::new("due")).deliver_after(Duration::from_secs(3)).await.unwrap();
    until("the copy has the job", async || {
        let pending = west.orders().scheduled_count().await.ok()?;
        (pending + west.orders().view().await.ok()?.next > 0).then_some(())
    })
    .await;
    stop(topic).await;
    work(&east, "due").await;
    wait_for_same_keys(&east.kv, &west.kv).await;
    stop(keys).await;

    let mut dump = Vec::new();
    let counts = Export::new(west.cluster.client(), "zmesh")
        .write(&mut dump, &mut |_, _, _| {})
        .await
        .unwrap();
    restored.kv.state().await.unwrap();
    let reader = Reader::new(&dump[..]).unwrap();
    Import::new(restored.cluster.client()).run(reader, counts, &mut |_, _, _| {}).await.unwrap();
    west.promote(&users()).await;
    assert!(!west.promote(&orders()).await.may_repeat_jobs);
    for site in [&west, &restored] {
        assert_eq!(site.orders().scheduled_count().await.unwrap(), 0);
        assert_eq!(site.orders().view().await.unwrap().next, 1);
        site.orders().append(Record::new("new")).await.unwrap();
        assert_eq!(work(site, "new").await, "2");
    }
}

/// Each record that waits behind the blocked key lies between two processed ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn record_of_processed_jobs_stays_small_and_whole_beside_a_blocked_key() {
    let jobs: usize = zmesh_base::tier::scale(1_200, 5_000);
    let (east, west) = tokio::join!(Site::start(), Site::start());
    east.kv.state().await.unwrap();
    let clerks = east.orders().group("clerks");
    let policy = GroupPolicy::default();
    let options = GroupOptions { ack_timeout: DEADLINE, ..GroupOptions::default() };
    clerks.create_with(Start::First, options, policy.ordered_by_key(true)).await.unwrap();
    let job_keys = (0..jobs).flat_map(|number| ["blocked".to_owned(), number.to_string()]);
    let records = job_keys.map(|key| Record::with_key(key, ""));
    east.orders().append_batch(records.collect()).await.unwrap();
    let mut clerk = clerks.consumer("ada").join().await.unwrap();
    clerk.next().await.unwrap().bury().await.unwrap();
    let [topic, keys] = [orders(), users()].map(|what| run(west.mirror_of(&east, &what)));
    until("the position", async || {
        let dead = west.orders().group("clerks").dead_letters(0).await.ok()?;
        (!dead.is_empty()).then_some(())
    })
    .await;
    // The copied consumer group learns nothing of the jobs, so only the keys can tell.
    stop(topic).await;
    let work = async |site: &Site, clerk: &mut Consumer, count: usize| {
        for _ in 0..count / 50 {
            // A delivery that is dropped before its transaction is retried.
            let mut held = Vec::new();
            while held.len() < 50 {
                held.extend(clerk.fetch(50 - held.len()).await.unwrap());
            }
            let txn = site.kv.txn().then(Operation::add("users/paid", 50)).then_ack(&held[0]);
            let txn = held[1..].iter().fold(txn, |txn, job| txn.then_ack(job));
            txn.await.unwrap();
        }
        site.kv.get("users/paid").await.unwrap().unwrap().value
    };
    assert_eq!(work(&east, &mut clerk, jobs).await, jobs.to_string());
    until("an empty outbox", async || east.kv.outbox().await.ok()?.is_empty().then_some(())).await;
    let bytes = east.kv.state().await.unwrap().bytes;
    assert!(bytes < 4 * jobs as u64, "{bytes}");

    wait_for_same_keys(&east.kv, &west.kv).await;
    stop(keys).await;
    assert!(!west.promote(&users()).await.may_repeat_jobs);
    assert!(!west.promote(&orders()).await.may_repeat_jobs);
    let mut clerk = west.orders().group("clerks").consumer("ada").join().await.unwrap();
    assert_eq!(work(&west, &mut clerk, jobs).await, jobs.to_string());
    west.orders().group("clerks").requeue(&[0]).await.unwrap();
    for offset in [0, 2, 4] {
        let job = clerk.next().await.unwrap();
        let done = west.kv.txn().then_ack(&job).await.unwrap();
        assert_eq!((job.offset, done.was_processed), (offset, false));
    }
}

/// An empty topic or prefix, such as a drained queue, looks like one that was never mirrored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promotion_stops_standbys_and_restarts_although_nothing_was_copied() {
    let (east, west) = tokio::join!(Site::start(), Site::start());
    east.orders().create(TopicOptions::default()).await.unwrap();
    for what in [orders(), users()] {
        let mirror = west.mirror_of(&east, &what);
        assert_eq!(mirror::promote(west.cluster.client(), &what).await.unwrap(), None);
        let running = [run(mirror.clone().replace()), run(mirror.clone().replace())];
        let queue = zmesh::kv::KeyRange::prefix("_lock/mirror/");
        let has_standby = async || {
            let entries = west.kv.list(queue.clone()).await.ok()?.entries;
            (entries.iter().filter(|entry| entry.lease.is_some()).count() == 2).then_some(())
        };
        until("the standby", has_standby).await;
        west.wait_for(&what, State::Following).await;
        assert!(mirror::promote(west.cluster.client(), &what).await.unwrap().unwrap().is_new);
        for running in running.into_iter().chain([run(mirror.clone())]) {
            assert!(matches!(exit_of(running).await, MirrorError::Ended(_)), "{what}");
        }
        let error = exit_of(run(west.mirror_of(&west, &what).replace())).await;
        assert!(matches!(error, MirrorError::SameCluster(_)), "{error}");
        west.wait_for(&what, State::Promoted).await;

        let running = run(mirror.replace());
        west.wait_for(&what, State::Following).await;
        west.promote(&what).await;
        exit_of(running).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_brings_back_what_was_replaced() {
    let (wrong, right) = tokio::join!(Site::start(), Site::start());
    append(&wrong.orders(), 0..2).await;
    wrong.kv.set("users/1", "wrong").await.unwrap();
    append(&right.orders(), 10..15).await;
    right.orders().cursor("reader").store(4).await.unwrap();
    right.kv.set("users/2", "right").await.unwrap();
    let before = (all(&right.orders()).await, keys(&right.kv).await);
    for what in [orders(), users()] {
        let undo = async || zmesh_copies::mirror::undo(right.cluster.client(), &what).await;
        assert!(matches!(undo().await, Err(MirrorError::NothingSetAside(_))), "{what}");
        let running = run(right.mirror_of(&wrong, &what).replace());
        right.wait_for(&what, State::Following).await;
        undo().await.unwrap();
        assert!(matches!(exit_of(running).await, MirrorError::Ended(_)));
        assert!(matches!(undo().await, Err(MirrorError::NothingSetAside(_))), "{what}");
    }
    assert!((all(&right.orders()).await, keys(&right.kv).await) == before);
    assert_eq!(right.orders().cursor("reader").load().await.unwrap(), Some(4));
    assert_eq!(right.orders().append(Record::new("x")).await.unwrap().first, 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_ends_where_a_drained_source_does() {
    let (east, west) = tokio::join!(Site::start(), Site::start());
    let error = exit_of(run(west.mirror_of(&east, &orders()))).await;
    assert!(matches!(error, MirrorError::SourceMissing(_)), "{error}");
    assert!(west.orders().view().await.is_err() && west.kv.state().await.unwrap().keys == 0);

    append(&east.orders(), 0..20).await;
    let running = run(west.mirror_of(&east, &orders()));
    wait_for_same_records(&east.orders(), &west.orders()).await;
    stop(running).await;
    append(&east.orders(), 20..30).await;
    east.orders().trim(30).await.unwrap();
    let _running = run(west.mirror_of(&east, &orders()));
    wait_for_same_records(&east.orders(), &west.orders()).await;
    west.promote(&orders()).await;
    assert_eq!(west.orders().append(Record::new("x")).await.unwrap().first, 30);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loop_through_three_clusters_is_refused() {
    let (a, b, c) = tokio::join!(Site::start(), Site::start(), Site::start());
    append(&a.orders(), 0..2).await;
    a.kv.set("users/1", "ada").await.unwrap();
    for (what, closing) in [(orders(), orders()), (users(), What::Keys(String::new()))] {
        let mut running = Vec::new();
        for (source, target) in [(&a, &b), (&b, &c)] {
            running.push(run(target.mirror_of(source, &what)));
            target.wait_for(&what, State::Following).await;
        }
        let error = exit_of(run(a.mirror_of(&c, &closing).replace())).await;
        assert!(matches!(error, MirrorError::Reversed(_)), "{error}");
        running.iter().for_each(JoinHandle::abort);
    }
    append(&a.orders(), 2..3).await;
    a.kv.set("users/2", "bob").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: waits for a round of compaction"]
async fn key_whose_tombstone_was_dropped_ends_in_the_copy_too() {
    let (east, west) = tokio::join!(Site::start(), Site::start());
    let compaction = Some(Compaction {
        after: Duration::ZERO,
        tombstones_for: Duration::ZERO,
        dirty_percent: 1,
    });
    east.orders().create(TopicOptions { compaction, ..TopicOptions::default() }).await.unwrap();
    let put = async |key: &'static str, value: String| {
        east.orders().append(Record::with_key(key, value)).await.unwrap();
    };
    put("ada", "here".to_owned()).await;
    put("bob", "stays".to_owned()).await;
    let running = run(west.mirror_of(&east, &orders()));
    wait_for_same_records(&east.orders(), &west.orders()).await;
    stop(running).await;
    put("ada", String::new()).await;
    for _ in 0..3 {
        put("filler", "x".repeat(100_000)).await;
    }
    let last = async |topic: Topic, key: &str| {
        let mut records = all(&topic).await.into_iter().map(|(stored, _)| stored.record);
        records.rfind(|it| it.key.as_deref() == Some(key.as_bytes())).map(|it| it.value)
    };
    until("compaction", async || last(east.orders(), "ada").await.is_none().then_some(())).await;

    let _running = run(west.mirror_of(&east, &orders()));
    until("the end", async || (west.orders().end().await.ok()? == 6).then_some(())).await;
    assert!(last(west.orders(), "ada").await.is_none_or(|value| value.is_empty()));
    assert_eq!(last(west.orders(), "bob").await.unwrap(), "stays");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_clocks_of_mirror_and_observer_do_not_distort_the_status() {
    let (east, west) = tokio::join!(Site::start(), Site::start());
    append(&east.orders(), 0..2).await;
    west.kv.state().await.unwrap();
    let node = |name: &str, days: u64| {
        let wall = zmesh_base::Wall::set_by_hand(Duration::from_secs(days * 24 * 3600));
        let address = west.cluster.node(0).address().unwrap();
        zmesh::Node::builder(name).wall(wall).connect(address).start().unwrap()
    };
    let slow = node("slow", 1);
    let fast = node("fast", 90_000);
    let _running = run(Mirror::new(east.cluster.client(), &slow, orders()));
    until("a report of contact", async || {
        let report = zmesh_copies::mirror::reports(&fast).await.ok()?.pop()?;
        (report.state == State::Following && report.status.lag == 0).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_after_a_promotion_needs_force_and_reuses_no_offset() {
    let (east, west) = tokio::join!(Site::start(), Site::start());
    append(&east.orders(), 0..1).await;
    east.kv.set("users/1", "old").await.unwrap();
    append(&west.orders(), 0..2).await;
    west.kv.set("users/1", "new").await.unwrap();
    west.kv.set("users/2", "copied").await.unwrap();
    for what in [orders(), users()] {
        let running = run(east.mirror_of(&west, &what).replace());
        east.wait_for(&what, State::Following).await;
        assert!(!east.promote(&what).await.is_incomplete, "{what}");
        exit_of(running).await;
        let refused = zmesh_copies::mirror::undo(east.cluster.client(), &what).await;
        assert!(matches!(refused, Err(MirrorError::Promoted { .. })), "{refused:?}");
    }
    append(&east.orders(), 2..3).await;
    assert_eq!(keys(&east.kv).await[0].1, "new");
    assert!(east.kv.expire("users/2", Duration::from_secs(3_600)).await.unwrap());
    for what in [orders(), users()] {
        zmesh_copies::mirror::force_undo(east.cluster.client(), &what).await.unwrap();
    }
    append(&east.orders(), 3..4).await;
    assert_eq!(offsets(&east.orders()).await, [0, 3]);
    assert!(east.kv.get("users/2").await.unwrap().is_some(), "its TTL was written");
    assert_eq!(keys(&east.kv).await[0].1, "old");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_replacement_waits_for_a_decision_about_the_first() {
    let (wrong, right, target) = tokio::join!(Site::start(), Site::start(), Site::start());
    for (site, value) in [(&wrong, "wrong"), (&right, "right"), (&target, "mine")] {
        site.kv.set("users/1", value).await.unwrap();
    }
    let running = run(target.mirror_of(&wrong, &users()).replace());
    target.wait_for(&users(), State::Following).await;
    stop(running).await;
    release_locks(&target).await;
    let error = exit_of(run(target.mirror_of(&right, &users()).replace())).await;
    assert!(matches!(error, MirrorError::Unconfirmed(_)), "{error}");
    zmesh_copies::mirror::undo(target.cluster.client(), &users()).await.unwrap();
    assert_eq!(keys(&target.kv).await[0].1, "mine");
}

/// Spares the next mirror the wait for the lease of one that was stopped.
async fn release_locks(site: &Site) {
    let queue = zmesh::kv::KeyRange::prefix("_lock/mirror/");
    for entry in site.kv.list(queue).await.unwrap().entries {
        site.kv.clear(entry.key).await.unwrap();
    }
}

/// The target is put ahead of the source, which is how it sees a source that went back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn source_that_is_behind_its_copy_is_refused_even_after_catching_up() {
    let (east, west) = tokio::join!(Site::start(), Site::start());
    let source = east.orders();
    append(&source, 0..1).await;
    east.kv.set("users/1", "ada").await.unwrap();
    append(&west.orders(), 0..3).await;
    west.orders().cursor("_mirror").store(0).await.unwrap();
    west.kv.set("users/2", "lost").await.unwrap();
    source.view().await.unwrap();
    let number = east.kv.state().await.unwrap().revision + 2;
    let revision = zmesh::kv::Revision { cluster: east.kv.client().cluster(), number };
    let bookmark = source.bookmark(3).unwrap().to_string();
    for (key, position) in [("topics/orders", bookmark), ("keys/users/", revision.to_string())] {
        let mark = format!(r#"{{"position":"{position}","end":0,"told":0,"is_whole":true}}"#);
        west.kv.set(format!("_mirror/{key}"), mark).await.unwrap();
    }
    for _ in 0..2 {
        for what in [orders(), users()] {
            let error = exit_of(run(west.mirror_of(&east, &what))).await;
            assert!(matches!(error, MirrorError::OtherSource { .. }), "{what}: {error}");
        }
        append(&source, 10..13).await;
        for value in ["a", "b", "c"] {
            east.kv.set("users/1", value).await.unwrap();
        }
    }
    let _running = [orders(), users()].map(|what| run(west.mirror_of(&east, &what).replace()));
    wait_for_same_keys(&east.kv, &west.kv).await;
    west.wait_for(&orders(), State::Following).await;
    wait_for_same_records(&source, &west.orders()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_key_makes_a_promoted_mirror_repeat_no_record() {
    let (east, west) = tokio::join!(Site::start(), Site::start());
    let records = ["a", "a", "b", "c", "d"].map(|key| Record::with_key(key, "v"));
    east.orders().append_batch(records.into()).await.unwrap();
    let group = east.orders().group("g");
    let policy = GroupPolicy::default().ordered_by_key(true);
    group.create_with(Start::First, GroupOptions::default(), policy).await.unwrap();
    let mut clerk = group.consumer("ada").join().await.unwrap();
    clerk.next().await.unwrap().bury().await.unwrap();
    for _ in 0..2 {
        clerk.next().await.unwrap().ack().await.unwrap();
    }
    let running = run(west.mirror_of(&east, &orders()));
    let is_copied = async || {
        let status = west.orders().group("g").status().await.ok()?;
        ((status.floor, status.lag) == (1, 2)).then_some(())
    };
    until("the position", is_copied).await;
    stop(running).await;
    assert_eq!(west.promote(&orders()).await.redelivered, [].into());
    let copy = west.orders().group("g");
    let mut clerk = copy.consumer("bob").join().await.unwrap();
    assert_eq!(clerk.next().await.unwrap().offset, 4);
    copy.drop_dead(&[0]).await.unwrap();
    assert_eq!(clerk.next().await.unwrap().offset, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revisions_that_change_no_mirrored_key_are_no_lag() {
    let (east, west) = tokio::join!(Site::start(), Site::start());
    east.kv.set("users/1", "ada").await.unwrap();
    let running = run(west.mirror_of(&east, &users()));
    west.wait_for(&users(), State::Following).await;
    east.kv.set("other", "key").await.unwrap();
    let end = format!("{}@", east.kv.state().await.unwrap().revision);
    until("the source's revision", async || {
        let status = west.wait_for(&users(), State::Following).await;
        assert_eq!(status.lag, 0);
        status.position?.starts_with(&end).then_some(())
    })
    .await;
    stop(running).await;
    assert!(west.promote(&users()).await.not_copied.is_empty());
}
