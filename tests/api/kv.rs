//! The key-value store on real nodes, sockets and disks: watches across leader failures, lost
//! locks, leases, conditions, limits and follower reads.
//!
//! No test sleeps for a fixed time: each waits for a condition with a deadline.
#![expect(clippy::disallowed_methods, reason = "checks that a lease did not expire early")]

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use zmesh::ErrorCode;
use zmesh::kv::{
    Condition, Error, Event, Failure, KeyRange, Kv, Limits, Operation, StepResult, Watch,
};
use zmesh::testing::TestCluster;

/// Upper bound for any wait; reaching it indicates a bug.
const DEADLINE: Duration = Duration::from_secs(60);
/// A TTL long enough not to expire on a busy machine.
const LONG: Duration = Duration::from_secs(120);
/// A TTL short enough to wait for, and long enough for a few writes on a busy machine.
const SHORT: Duration = Duration::from_secs(3);

async fn cluster() -> TestCluster {
    TestCluster::start(3).await.unwrap()
}

fn kv(cluster: &TestCluster) -> Kv {
    cluster.kv().with_timeout(DEADLINE)
}

async fn within<T>(what: &str, future: impl IntoFuture<Output = T>) -> T {
    match tokio::time::timeout(LONG, future).await {
        Ok(output) => output,
        Err(_) => panic!("timed out waiting for {what}"),
    }
}

#[tokio::test]
async fn borrowed_string_is_a_key_and_a_cluster_starts_in_a_task() {
    let cluster = tokio::spawn(async {
        let cluster = cluster().await;
        cluster.wait_healthy(DEADLINE).await.unwrap();
        cluster.leader().await.unwrap();
        cluster
    });
    let cluster = cluster.await.unwrap();
    let name = String::from("visits");
    let kv = kv(&cluster);
    let key = kv.key(&name);
    kv.txn().when(Condition::absent(&key)).then(Operation::set(&key, "1")).await.unwrap();
    key.add(2).await.unwrap();
    assert_eq!(kv.get("visits").await.unwrap().unwrap().value, "3");
    key.set(&name[..2]).await.unwrap();
    assert!(key.expire(LONG).await.unwrap());
    assert_eq!(key.get().await.unwrap().unwrap().value, "vi");
    key.delete().await.unwrap();
    assert_eq!(key.get().await.unwrap(), None);
}

/// Returns the next change. Retries, since two leader failures in a row can cause a long pause.
async fn next(watch: &mut Watch) -> Event {
    within("the next change", async {
        loop {
            match watch.next().await {
                Ok(event) => return event,
                Err(error) => assert!(error.is_retryable(), "{error}"),
            }
        }
    })
    .await
}

/// Returns the next change that clears a key.
async fn next_clear(watch: &mut Watch) -> Event {
    loop {
        let event = next(watch).await;
        if event.entry.is_none() {
            return event;
        }
    }
}

/// Returns the node number of a follower.
async fn follower(cluster: &TestCluster) -> usize {
    let leader = cluster.leader().await.unwrap();
    (0..cluster.nodes()).find(|node| *node != leader).unwrap()
}

/// Applications act on watch events, so a missed or duplicate event means missed or duplicate work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_resumes_after_leader_crashes_without_gaps_or_duplicates() {
    const WRITES: u32 = 60;
    let mut cluster = cluster().await;
    let store = kv(&cluster);
    let mut watch = store.watch(KeyRange::prefix("w/")).with_previous().await.unwrap();
    let writer = tokio::spawn({
        let store = store.clone();
        async move {
            let mut revisions = Vec::new();
            for number in 0..WRITES {
                store.set(format!("other/{number}"), "").await.unwrap();
                let key = format!("w/{}", number % 5);
                revisions.push(store.set(key, number.to_string()).await.unwrap().revision);
            }
            revisions
        }
    });
    let mut events = Vec::new();
    for number in 0..WRITES {
        if number % 20 == 10 {
            let leader = cluster.leader().await.unwrap();
            cluster.kill(leader);
            events.push(next(&mut watch).await);
            cluster.restart(leader).await.unwrap();
        } else {
            events.push(next(&mut watch).await);
        }
    }
    let revisions = within("the writes", writer).await.unwrap();
    assert_eq!(events.iter().map(|event| event.revision).collect::<Vec<_>>(), revisions);
    for (number, event) in (0..).zip(&events) {
        let value = |number: u32| Bytes::from(number.to_string());
        let entry = event.entry.as_ref().unwrap();
        assert_eq!(
            (entry.value.clone(), entry.version),
            (value(number), u64::from(number) / 5 + 1)
        );
        let previous = event.previous.as_ref().map(|entry| entry.value.clone());
        assert_eq!(previous, number.checked_sub(5).map(value));
    }
    // A second watch replays all changes from the history.
    let mut again = store.watch(KeyRange::prefix("w/")).after(0).await.unwrap();
    for event in events {
        assert_eq!(next(&mut again).await.revision, event.revision);
    }
}

/// The classic fencing case: a holder is paused beyond its lock's TTL and writes when it resumes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_that_was_paused_is_fenced() {
    let cluster = cluster().await;
    let paused = cluster.kv_through(0).await.unwrap().with_timeout(DEADLINE);
    let store = kv(&cluster);
    let first = within("the lock", paused.lock("l", SHORT)).await.unwrap();
    store.set("protected", "first").fenced_by(first.fence()).await.unwrap();
    // Stop the node so that no keep-alive gets through.
    paused.client().node().stop().await;
    let second = within("the lock, again", store.lock("l", LONG)).await.unwrap();
    assert!(second.token() > first.token());
    store.set("protected", "second").fenced_by(second.fence()).await.unwrap();
    let late = store.set("protected", "first again").fenced_by(first.fence()).await.unwrap_err();
    assert_eq!((late.code(), late.effect()), (ErrorCode::Fenced, zmesh::Effect::None));
    let found = store.get("protected").await.unwrap().unwrap();
    assert_eq!(found.value, "second");
    within("the holder to notice", first.lost()).await;
    assert!(first.is_lost() && !second.is_lost());
    second.release().await.unwrap();
}

/// Waiters acquire the lock in FIFO order, and a cancelled waiter does not block the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_is_exclusive_and_granted_in_order() {
    let cluster = cluster().await;
    let store = kv(&cluster);
    let first = store.elect("e", "one", LONG).await.unwrap();
    assert!(store.try_lock("e", LONG).await.unwrap().is_none(), "the lock is held");
    assert_eq!(store.elected("e").await.unwrap().unwrap().value, "one");
    // Another lock, whose keys are nested under the prefix of the first.
    let deeper = store.lock("e/below", LONG).await.unwrap();
    let waits = |value: &'static str| {
        let store = store.clone();
        tokio::spawn(async move { store.elect("e", value, LONG).await })
    };
    let queued = async |count: usize| {
        within("the queue", async {
            let mut watch = store.watch(KeyRange::prefix("_lock/e/")).after(0).await.unwrap();
            while store.list(KeyRange::prefix("_lock/e/")).await.unwrap().entries.len() < count {
                next(&mut watch).await;
            }
        })
        .await;
    };
    let cancelled = waits("two");
    queued(3).await;
    let third = waits("three");
    queued(4).await;
    cancelled.abort();
    first.release().await.unwrap();
    let third = within("the third", third).await.unwrap().unwrap();
    assert_eq!(store.elected("e").await.unwrap().unwrap().created, third.token());
    third.release().await.unwrap();
    deeper.release().await.unwrap();
    let mut watch = store.watch(KeyRange::prefix("_lock/")).after(0).await.unwrap();
    while !store.list(KeyRange::prefix("_lock/")).await.unwrap().entries.is_empty() {
        next(&mut watch).await;
    }
}

/// Breaking a lock must notify its holder promptly, not only at its next renewal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manually_broken_lock_is_lost_immediately() {
    let cluster = cluster().await;
    let store = kv(&cluster);
    let mut guard = store.lock("l", LONG).await.unwrap();
    let waits = tokio::spawn({
        let store = store.clone();
        async move { store.lock("l", LONG).await }
    });
    guard.renew().await.unwrap();
    assert!(guard.time_left() > Duration::ZERO && guard.time_left() <= LONG);
    // Overwriting the key does not break the lock.
    let key = guard.fence().key.clone();
    store.set(key, "note").lease(guard.lease()).await.unwrap();
    // Wait until the second client is queued, so that its key is cleared with the lock.
    let mut watch = store.watch(KeyRange::prefix("_lock/l/")).after(0).await.unwrap();
    while store.count(KeyRange::prefix("_lock/l/")).await.unwrap() < 2 {
        next(&mut watch).await;
    }
    assert!(!guard.is_lost());
    let all = Operation::ClearRange { range: KeyRange::prefix("_lock/l/") };
    store.txn().then(all).await.unwrap();
    within("the holder to notice", guard.lost()).await;
    assert!(guard.is_lost());
    assert_eq!(guard.renew().await.unwrap_err().code(), ErrorCode::LockLost);
    assert_eq!(guard.release().await.unwrap_err().code(), ErrorCode::LockLost);
    // The waiter never held the lock, so it queues again.
    within("the second holder", waits).await.unwrap().unwrap().release().await.unwrap();
}

/// A waiter that has cancelled must not delay later ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_waiter_leaves_the_queue_immediately() {
    let cluster = cluster().await;
    let store = kv(&cluster);
    let guard = store.lock("l", LONG).await.unwrap();
    let soon = tokio::time::sleep(Duration::from_millis(100));
    assert!(store.lock_unless("l", LONG, soon).await.unwrap().is_none());
    guard.release().await.unwrap();
    let never = std::future::pending();
    let guard = within("the lock", store.lock_unless("l", LONG, never)).await.unwrap();
    guard.unwrap().release().await.unwrap();
}

/// A lease never expires before its TTL, and its keys are cleared atomically.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrenewed_lease_expires_but_never_early() {
    let mut cluster = cluster().await;
    let store = kv(&cluster);
    let mut watch = store.watch(KeyRange::all()).await.unwrap();
    let lease = store.grant(SHORT).await.unwrap();
    for key in ["a", "b", "c"] {
        store.set(key, "lent").lease(lease.id).await.unwrap();
    }
    store.set("c", "kept").await.unwrap();
    let before = Instant::now();
    assert_eq!(store.keep_alive(lease.id).await.unwrap().keys, 2);
    let first = next_clear(&mut watch).await;
    assert!(before.elapsed() >= SHORT, "expired early, after {:?}", before.elapsed());
    let second = next_clear(&mut watch).await;
    assert_eq!((&first.key[..], &second.key[..]), (&b"a"[..], &b"b"[..]));
    assert_eq!(first.revision, second.revision);
    assert!(store.leases(0, 10).await.unwrap().is_empty());
    assert_eq!(store.keep_alive(lease.id).await.unwrap_err().code(), ErrorCode::LeaseNotFound);

    // A new leader restarts the TTL.
    let lease = store.grant(SHORT).await.unwrap();
    store.set("d", "lent").lease(lease.id).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    cluster.kill(leader);
    assert_eq!(next_clear(&mut watch).await.key, "d");
    let late = store.set("d", "late").lease(lease.id).await.unwrap_err();
    assert_eq!(late, Error::Failed(Failure::LeaseUnknown { lease: lease.id }));
}

/// Increments a key by compare-and-swap, retrying on conflict.
async fn increment(store: &Kv) {
    loop {
        let found = store.get("n").await.unwrap();
        let revision = found.as_ref().map_or(0, |found| found.revision);
        let number = |value: Bytes| String::from_utf8_lossy(&value).parse::<i64>().unwrap();
        let next = found.map_or(0, |found| number(found.value)) + 1;
        match store.set("n", next.to_string()).if_revision(revision).await {
            Ok(written) => return assert!(written.revision > revision),
            Err(Error::Conflict { current }) => assert_ne!(current, revision),
            Err(error) => panic!("{error}"),
        }
    }
}

/// Without conditions, two clients that read the same value would lose an update.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn increments_under_conditions_are_exact_among_many_clients() {
    const CLIENTS: i64 = 4;
    const INCREMENTS: i64 = 15;
    let cluster = cluster().await;
    let mut clients = tokio::task::JoinSet::new();
    for _ in 0..CLIENTS {
        let store = kv(&cluster);
        clients.spawn(async move {
            for _ in 0..INCREMENTS {
                increment(&store).await;
                store.add("sum", 2).await.unwrap();
            }
        });
    }
    within("the increments", clients.join_all()).await;
    let store = kv(&cluster);
    let sum = store.add("sum", 0).await.unwrap();
    assert_eq!(sum, 2 * CLIENTS * INCREMENTS);
    let found = store.get("n").await.unwrap().unwrap();
    assert_eq!(found.value, (CLIENTS * INCREMENTS).to_string());
    assert_eq!(found.version, (CLIENTS * INCREMENTS).unsigned_abs());
}

/// A full store refuses further data, but keys can still be cleared.
#[tokio::test]
async fn full_store_refuses_writes_and_can_be_emptied() {
    let cluster = cluster().await;
    let store = kv(&cluster);
    store.set("a", vec![0; 10_000]).await.unwrap();
    store.limits(Limits { bytes_max: 15_000, ..Limits::default() }).await.unwrap();
    let full = store.set("b", vec![0; 10_000]).await.unwrap_err();
    assert_eq!((full.code(), full.is_retryable()), (ErrorCode::QuotaExceeded, false));
    assert!(store.get("b").await.unwrap().is_none());
    let cleared = store.clear("a").with_previous().await.unwrap();
    assert_eq!(cleared.previous.unwrap().value.len(), 10_000);
    store.set("b", vec![0; 10_000]).await.unwrap();
    let state = store.state().await.unwrap();
    assert_eq!((state.keys, state.limits.bytes_max), (1, 15_000));
}

/// A client reads its own writes from a nearby replica, without contacting the leader.
#[tokio::test]
async fn follower_answers_once_it_has_reached_a_revision() {
    let cluster = cluster().await;
    let store = kv(&cluster);
    let follower = follower(&cluster).await;
    let id = cluster.id(follower).clone();
    for number in 0..20 {
        let written = store.set("k", number.to_string()).await.unwrap();
        let found = store.get("k").at_least(written.revision).on(&id).await.unwrap().unwrap();
        assert_eq!((found.value, found.revision), (number.to_string().into(), written.revision));
        let stale = store.get_stale(&id, "k").await.unwrap();
        assert!(stale.index >= written.index, "the follower has applied the write");
    }
    let revision = store.state().await.unwrap().revision;
    // A replica keeps only a share of the timeout for its reply, which must outlast a busy machine.
    let hasty = store.clone().with_timeout(Duration::from_secs(1));
    let behind = hasty.get("k").at_least(revision + 1).await.unwrap_err();
    assert_eq!(behind, Error::Failed(Failure::Behind { revision }));
}

/// Each value fills a page.
#[tokio::test]
async fn history_ends_where_it_began_and_never_has_a_gap() {
    let cluster = TestCluster::start(1).await.unwrap();
    let store = kv(&cluster);
    let set = async || store.set("k", vec![0; 600_000]).await.unwrap().revision;
    let revisions = [set().await, set().await, set().await];
    let mut changes = store.history_pages("k", 0);
    let mut seen = Vec::new();
    while let Some(page) = changes.next_page().await.unwrap() {
        seen.extend(page.iter().map(|event| event.revision));
        set().await;
    }
    assert_eq!(seen, revisions);

    let mut changes = store.history_pages("k", 0);
    changes.next_page().await.unwrap();
    let first = set().await;
    store.compact(first).await.unwrap();
    assert_eq!(changes.next_page().await.unwrap_err(), Failure::Compacted { first }.into());
}

/// All pages reflect one revision despite concurrent writes. Reading a compacted revision fails.
#[tokio::test]
async fn pages_share_one_revision_until_it_is_compacted() {
    let cluster = cluster().await;
    let store = kv(&cluster);
    for number in 0..20 {
        store.set(format!("k/{number:02}"), "old").await.unwrap();
    }
    let mut pages = store.list(KeyRange::prefix("k/")).limit(6).pages();
    let mut seen = Vec::new();
    while let Some(page) = pages.next().await.unwrap() {
        seen.extend(page.entries);
        store.txn().then(Operation::ClearRange { range: KeyRange::prefix("k/") }).await.unwrap();
        store.set("k/03", "new").await.unwrap();
    }
    assert_eq!(seen.len(), 20);
    assert!(seen.iter().all(|entry| entry.value == "old"));
    assert_eq!(store.count(KeyRange::prefix("k/")).await.unwrap(), 1);
    let created = seen[3].revision;
    let history = store.history("k/03", 0, 3).await.unwrap();
    assert_eq!((history.events.len(), history.events[0].revision), (3, created));
    assert_eq!(store.get("k/03").at(created).await.unwrap().unwrap().value, "old");

    let mut pages = store.list(KeyRange::all()).limit(1).reverse().pages();
    pages.next().await.unwrap();
    let now = store.set("z", "").await.unwrap().revision;
    store.compact(now).await.unwrap();
    let first = Error::Failed(Failure::Compacted { first: now });
    assert_eq!(store.get("k/03").at(created).await.unwrap_err(), first);
    let mut watch = store.watch(KeyRange::all()).after(created).await.unwrap();
    assert_eq!(watch.next().await.unwrap_err(), first);
}

/// A transaction applies its operations atomically, or its `otherwise` branch if a condition fails.
#[tokio::test]
async fn transaction_applies_exactly_one_branch() {
    let cluster = cluster().await;
    let store = kv(&cluster);
    store.set("from", "7").if_absent().await.unwrap();
    let again = store.set("from", "8").if_absent().await.unwrap_err();
    assert_eq!(again.code(), ErrorCode::CasFailed);
    let transfer = || {
        store
            .txn()
            .when(Condition::value("from", "7"))
            .then(Operation::add("from", -7))
            .then(Operation::add("to", 7))
            .otherwise(Operation::get("to"))
    };
    let done = transfer().await.unwrap();
    assert_eq!(done.results, [StepResult::Added(0), StepResult::Added(7)]);
    let other = transfer().await.unwrap();
    assert_eq!(other.unmet.unwrap().current, done.revision);
    let [StepResult::Got(Some(to))] = &other.results[..] else { panic!("{other:?}") };
    assert_eq!((&to.value[..], to.revision), (&b"7"[..], done.revision));
    assert!(store.clear("from").if_value("7").await.is_err());
    store.clear("from").if_exists().await.unwrap();
}

/// A watch implements `Stream`, and mixing that with its inherent methods loses no event.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_is_a_stream() {
    let cluster = TestCluster::start(1).await.unwrap();
    let store = kv(&cluster);
    let mut watch = within("a watch", store.watch(KeyRange::all())).await.unwrap();
    // Leave a stream poll pending, so that the next call takes over from it.
    assert!(StreamExt::next(&mut watch).now_or_never().is_none());
    for value in ["1", "2", "3", "4"] {
        within("a write", store.put("key", value)).await.unwrap();
    }
    let values = |event: Event| event.entry.map(|entry| entry.value);
    assert_eq!(values(next(&mut watch).await), Some("1".into()));
    let rest: Vec<_> = within("changes", watch.take(3).collect::<Vec<_>>()).await;
    let rest = rest.into_iter().map(|event| values(event.unwrap()));
    assert!(rest.eq(["2", "3", "4"].map(|value| Some(Bytes::from(value)))));
}
