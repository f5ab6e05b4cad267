//! Handles belong to their node's runtime, and end with their node.

use tokio::runtime::Runtime;
use zmesh::document::Documents;
use zmesh_testkit::waiting::until;

use super::*;

/// Runs `future` on a runtime that ends with it, as a blocking wrapper does.
async fn on_temporary_runtime<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
) -> T {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::spawn_blocking(move || runtime().block_on(future)).await.unwrap()
}

#[tokio::test]
async fn stop_waits_for_the_release_of_a_dropped_lock() {
    let cluster = cluster().await;
    let node = joined(client_of("worker", cluster.node(0))).await;
    drop(kv(&node).lock("job", LONG).await.unwrap());
    node.stop().await;
    bounded(kv(cluster.client()).lock("job", LONG)).await.unwrap();
}

#[tokio::test]
async fn handles_outlive_the_runtime_of_their_caller() {
    let cluster = cluster().await;
    let node = cluster.client().clone();
    let topic = log(cluster.client()).topic("audit");
    topic.append(Record::new("first")).await.unwrap();
    let shared = topic.clone();
    let (document, guard, mut tail, mut member) = on_temporary_runtime(async move {
        let document = Documents::new(&node).open("plan").await.unwrap();
        let guard = kv(&node).lock("job", LONG).await.unwrap();
        let mut tail = shared.tail(Start::First);
        tail.next().await.unwrap();
        let member = shared.group("readers").consumer("ada").join().await.unwrap();
        tokio::select! {
            biased;
            _ = shared.append(Record::new("abandoned")) => {}
            () = std::future::ready(()) => {}
        }
        (document, guard, tail, member)
    })
    .await;
    assert_eq!(bounded(topic.append(Record::new("third"))).await.unwrap().first, 2);
    assert_eq!(bounded(tail.next()).await.unwrap().offset, 1);
    bounded(member.next()).await.unwrap().ack().await.unwrap();
    Documents::new(cluster.client()).open("plan").await.unwrap().set(&7).await.unwrap();
    until("the change", async || document.read::<u8>().ok()).await;
    cluster.kv().revoke(guard.lease()).await.unwrap();
    bounded(guard.lost()).await;
}

/// Every handle is waiting on another runtime when the node ends, and is called again afterwards.
#[tokio::test]
async fn handles_fail_finally_when_their_node_or_its_runtime_ends() {
    let cluster = cluster().await;
    for name in ["stop", "runtime"] {
        let runtime = Runtime::new().unwrap();
        let node = runtime.spawn(joined(client_of(name, cluster.node(0)))).await.unwrap();
        let topic = log(&node).topic(name);
        topic.append(Record::new("a")).await.unwrap();
        let mut tail = topic.tail(Start::End);
        let mut member = topic.group("readers").consumer("ada").join().await.unwrap();
        let delivery = bounded(member.next()).await.unwrap();
        let document = Documents::new(&node).open(name).await.unwrap();
        let store = kv(&node);
        let mut changes = document.changes();
        let guard = store.lock(name, LONG).await.unwrap();
        let end = async {
            if name == "stop" {
                node.stop().await;
            }
            runtime.shutdown_background();
        };
        let lock = store.lock(name, LONG);
        let waits = async { tokio::join!(tail.next(), member.next(), changes.next(), lock) };
        let all = async { tokio::join!(biased; waits, guard.lost(), node.stopped(), end) };
        let ((record, next, change, lock), ..) = bounded(all).await;
        macro_rules! assert_final {
            ($($result:expr),*) => {$(
                let error = $result.map(drop).unwrap_err();
                let found = (error.code(), error.is_retryable());
                assert_eq!(found, (ErrorCode::ShuttingDown, false), "{}", stringify!($result));
            )*};
        }
        assert_final!(record, next, change, lock, document.view(), document.set(&1).await);
        assert_final!(tail.next().await, member.fetch(9).await, delivery.ack().await);
        assert_final!(topic.append(Record::new("b")).await, store.set("a", "b").await);
        assert!(guard.is_lost());
        assert_final!(guard.release().await, member.leave().await);
    }
}

#[tokio::test]
async fn handler_that_uses_its_node_does_not_keep_it_running() {
    let cluster = cluster().await;
    let node = joined(client_of("worker", cluster.node(0))).await;
    let store = kv(&node.weak());
    let save = move |from: Peer, (): ()| {
        let store = store.clone();
        async move {
            Ok::<_, HandlerError>(store.set("by", from.node().id().to_string()).await?.revision)
        }
    };
    node.serve("save", save).unwrap();
    node.request::<_, u64>("worker", "save", &()).await.unwrap();
    let weak = node.weak();
    drop(weak.clone());
    assert!(!node.is_stopped());
    drop(node);
    bounded(weak.stopped()).await;
}

/// The consumer group is deleted while records are buffered, so the error is behind them.
#[tokio::test]
async fn fetch_does_not_drop_a_terminal_error() {
    let cluster = cluster().await;
    let topic = log(cluster.client()).topic("jobs");
    topic.append_batch(vec![Record::new("a"), Record::new("b")]).await.unwrap();
    let group = topic.group("workers");
    let mut member = group.consumer("ada").prefetch(8).join().await.unwrap();
    drop(bounded(member.next()).await.unwrap());
    group.delete().await.unwrap();
    // Let the consumer find out before the application fetches again.
    tokio::time::sleep(Duration::from_millis(300)).await;
    let error = loop {
        if let Err(error) = bounded(member.fetch(8)).await {
            break error;
        }
    };
    assert_eq!(error, zmesh::log::groups::Refusal::NoGroup.into());
}
