//! A drain covers everything that a node holds.

use zmesh::Effect;
use zmesh::log::ReadLimits;
use zmesh_testkit::waiting::until;

use super::*;

fn draining(node: &Node) -> tokio::task::JoinHandle<usize> {
    let node = node.clone();
    tokio::spawn(async move { node.drain(DEADLINE).await })
}

#[tokio::test]
async fn drain_waits_for_a_delivery_and_returns_prefetched_records() {
    let cluster = cluster().await;
    let node = joined(client_of("worker", cluster.node(0))).await;
    let topic = log(&node).topic("jobs");
    topic.append_batch(vec![Record::new("a"), Record::new("b"), Record::new("c")]).await.unwrap();
    let mut member = topic.group("workers").consumer("ada").prefetch(3).join().await.unwrap();
    let delivery = bounded(member.next()).await.unwrap();
    let drained = draining(&node);

    let group = log(cluster.client()).topic("jobs").group("workers");
    let mut other = group.consumer("bob").join().await.unwrap();
    for _ in 0..2 {
        let returned = bounded(other.next()).await.unwrap();
        assert_eq!(returned.tries, 1, "a prefetched record was not tried");
        returned.ack().await.unwrap();
    }
    assert!(!bounded(member.next()).await.unwrap_err().is_retryable());
    assert!(!drained.is_finished());
    kv(&node).set("result", "done").await.unwrap();
    delivery.ack().await.unwrap();
    assert_eq!(bounded(drained).await.unwrap(), 0);
    assert_eq!(group.members().await.unwrap().len(), 1, "the consumer has left");
    assert_eq!(group.status().await.unwrap().lag, 0);
}

/// The lock may guard the delivery, so it must stay.
#[tokio::test]
async fn drain_that_times_out_counts_the_delivery_and_the_lock() {
    let cluster = cluster().await;
    let node = joined(client_of("worker", cluster.node(0))).await;
    let topic = log(&node).topic("jobs");
    topic.append(Record::new("a")).await.unwrap();
    let mut member = topic.group("workers").consumer("ada").join().await.unwrap();
    let delivery = bounded(member.next()).await.unwrap();
    let _guard = kv(&node).lock("job", LONG).await.unwrap();
    assert_eq!(node.drain(Duration::from_millis(500)).await, 2);
    let error = bounded(delivery.ack()).await.unwrap_err();
    assert_eq!((error.code(), error.is_retryable()), (ErrorCode::ShuttingDown, false));
    assert!(kv(cluster.client()).elected("job").await.unwrap().is_some());
}

#[tokio::test]
async fn drain_releases_and_counts_a_held_lock_and_leaves_the_queues_of_others() {
    let cluster = cluster().await;
    let node = joined(client_of("worker", cluster.node(0))).await;
    let other = kv(cluster.client());
    let taken = other.lock("taken", LONG).await.unwrap();
    let guard = kv(&node).elect("leader", "worker", LONG).await.unwrap();
    let waiter = kv(&node);
    let waiting = tokio::spawn(async move { waiter.lock("taken", LONG).await });
    let queue = || other.list(zmesh::kv::KeyRange::prefix("_lock/taken/"));
    until("a waiter", async || (queue().await.unwrap().entries.len() == 2).then_some(())).await;

    let holder = tokio::spawn(async move { guard.lost().await });
    assert_eq!(node.drain(DEADLINE).await, 1, "the holder was interrupted");
    bounded(holder).await.unwrap();
    assert!(!bounded(waiting).await.unwrap().unwrap_err().is_retryable());
    taken.release().await.unwrap();
    for name in ["leader", "taken"] {
        assert_eq!(other.elected(name).await.unwrap(), None, "{name}");
    }
}

#[tokio::test]
async fn drain_keeps_a_lock_until_the_handlers_have_finished() {
    let cluster = cluster().await;
    let node = joined(client_of("worker", cluster.node(0))).await;
    let guard = kv(&node).lock("stock", LONG).await.unwrap();
    let fence = guard.fence().clone();
    let (begin, mut begun) = mpsc::unbounded_channel();
    let sell = move |from: Peer, (): ()| {
        let (resume, resumed) = oneshot::channel::<()>();
        let fence = fence.clone();
        begin.send(resume).unwrap();
        async move {
            resumed.await.unwrap();
            kv(&from.node()).set("stock", "0").fenced_by(&fence).await?;
            Ok::<_, HandlerError>(())
        }
    };
    node.serve("sell", sell).unwrap();
    let sold = node.request::<_, ()>("worker", "sell", &()).into_future();
    let resume = bounded(begun.recv()).await.unwrap();
    let drained = draining(&node);
    // Longer than a drain waits for the application to release a lock.
    assert!(tokio::time::timeout(Duration::from_millis(2_300), guard.lost()).await.is_err());
    resume.send(()).unwrap();
    assert_eq!(bounded(sold).await, Ok(()));
    guard.release().await.unwrap();
    assert_eq!(bounded(drained).await.unwrap(), 0);
}

/// Writers that never pause do not keep the drain from ending, and learn every outcome.
#[tokio::test]
async fn drain_completes_pending_writes_and_refuses_later_ones() {
    let cluster = cluster().await;
    let node = joined(client_of("worker", cluster.node(0))).await;
    let topic = log(&node).topic("events");
    let store = kv(&node);
    topic.append(Record::new("first")).await.unwrap();
    store.set("count", "0").await.unwrap();
    let appends = tokio::spawn(async move {
        for done in 1.. {
            if let Err(error) = topic.append(Record::new("next")).await {
                return (done, error.effect(), error.is_retryable());
            }
        }
        unreachable!()
    });
    let writes = tokio::spawn(async move {
        for done in 0_u64.. {
            if let Err(error) = store.set("count", (done + 1).to_string()).await {
                return (done, error.effect(), error.is_retryable());
            }
        }
        unreachable!()
    });
    assert_eq!(node.drain(DEADLINE).await, 0);
    let events = log(cluster.client()).topic("events").read(0, ReadLimits::default()).await;
    assert_eq!(bounded(appends).await.unwrap(), (events.unwrap().end, Effect::None, false));
    let count = kv(cluster.client()).get("count").await.unwrap().unwrap().value;
    let count = str::from_utf8(&count).unwrap().parse().unwrap();
    assert_eq!(bounded(writes).await.unwrap(), (count, Effect::None, false));
}

#[tokio::test]
async fn consumers_locks_and_writes_work_after_finish() {
    let cluster = cluster().await;
    let node = joined(client_of("worker", cluster.node(0))).await;
    let topic = log(&node).topic("jobs");
    topic.append_batch(vec![Record::new("a"), Record::new("b")]).await.unwrap();
    let mut member = topic.group("workers").consumer("ada").join().await.unwrap();
    let delivery = bounded(member.next()).await.unwrap();
    let guard = kv(&node).lock("job", LONG).await.unwrap();
    assert_eq!(bounded(node.finish(LONG)).await, 0);
    delivery.ack().await.unwrap();
    bounded(member.next()).await.unwrap().ack().await.unwrap();
    member.leave().await.unwrap();
    guard.release().await.unwrap();
    assert_eq!(node.drain(DEADLINE).await, 0);
}
