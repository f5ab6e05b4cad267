//! A rolling restart of a pool that uses everything that a drain covers.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::task::JoinHandle;
use zmesh::log::{ReadLimits, Topic};
use zmesh::publish::{Loss, OnSlow};
use zmesh_testkit::waiting::until;

use super::*;

const WORKERS: usize = 3;
/// The ways in which a job reaches the pool.
const WAYS: [&str; 3] = ["request", "message", "record"];

/// Processes a job: counts it under a lock, appends it to a topic and publishes it.
#[derive(Clone)]
struct Processor {
    node: Node,
    store: Kv,
    done: Topic,
}

impl Processor {
    async fn process(&self, job: String) {
        let guard = self.store.lock("count", LONG).await.unwrap();
        let count = self.store.get("count").await.unwrap().unwrap().value;
        let count = str::from_utf8(&count).unwrap().parse::<usize>().unwrap() + 1;
        self.store.set("count", count.to_string()).await.unwrap();
        drop(guard);
        self.done.append(Record::new(job.clone())).await.unwrap();
        assert_eq!(self.node.publish("done", &job).await.unwrap(), 1);
    }
}

/// Starts a worker, and returns it with the tasks that read its subscription and its consumer.
async fn worker(name: &str, member: &Node, front: &Node) -> (Node, [JoinHandle<()>; 2]) {
    let builder = client_of(name, member).connect(front.address().unwrap()).gossip(false);
    let node = builder.start().unwrap();
    node.wait_for_peers(&Filter::any(), 2, DEADLINE).await.unwrap();
    let weak = node.weak();
    let processor = Processor { store: kv(&weak), done: log(&weak).topic("done"), node: weak };
    let [requests, messages, records] = [(); 3].map(|()| processor.clone());
    let handle = move |_: Peer, job: String| {
        let processor = requests.clone();
        async move {
            processor.process(job).await;
            Ok::<_, HandlerError>(())
        }
    };
    node.serve("job", handle).unwrap();
    node.set_labels([("role".to_owned(), "worker".to_owned())].into()).unwrap();
    let mut jobs = node.subscribe("job").group("pool").await.unwrap();
    let subscriber = tokio::spawn(async move {
        while let Some(next) = jobs.next().await.transpose() {
            // On an overloaded machine, another worker may confirm the subscription only after it has
            // published something else. The comparison at the end finds any real loss.
            if !next.as_ref().is_err_and(Loss::is_possible_gap) {
                messages.process(next.unwrap().decode().unwrap()).await;
            }
        }
    });
    let group = log(&node).topic("jobs").group("pool");
    let mut consumer = group.consumer(name).prefetch(2).join().await.unwrap();
    let consumer = tokio::spawn(async move {
        while let Ok(delivery) = consumer.next().await {
            records.process(String::from_utf8(delivery.record.value.to_vec()).unwrap()).await;
            delivery.ack().await.unwrap();
        }
    });
    (node, [subscriber, consumer])
}

/// Submits jobs in every way until `is_over`, and returns them.
async fn submit(front: Node, is_over: Arc<AtomicBool>) -> Vec<String> {
    let topic = log(&front).topic("jobs");
    let workers = Filter::label("role", "worker");
    let mut jobs = Vec::new();
    while !is_over.load(Ordering::SeqCst) {
        let [request, message, record] = WAYS.map(|way| format!("{way} {}", jobs.len()));
        assert_eq!(front.publish("job", &message).await.unwrap(), 1);
        topic.append(Record::new(record.clone())).await.unwrap();
        front.request_any::<_, ()>(&workers, "job", &request).await.unwrap();
        jobs.extend([request, message, record]);
    }
    jobs
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_restart_of_a_pool_loses_and_repeats_nothing() {
    let cluster = cluster().await;
    let front = client_of("front", cluster.node(0)).bind("tcp://127.0.0.1:0").gossip(false);
    let front = joined(front).await;
    let store = kv(&front);
    let done = log(&front).topic("done");
    store.set("count", "0").await.unwrap();
    log(&front).topic("jobs").create(Default::default()).await.unwrap();
    let published = front.subscribe("done").on_slow(OnSlow::Block(DEADLINE));
    let mut published = published.queue(1 << 16, 1 << 24).await.unwrap();
    let mut pool = Vec::new();
    for number in 0..WORKERS {
        pool.push(worker(&format!("old{number}"), cluster.node(0), &front).await);
    }
    front.wait_for_peers(&Filter::label("role", "worker"), WORKERS, DEADLINE).await.unwrap();
    let is_over = Arc::new(AtomicBool::new(false));
    let submitted = tokio::spawn(submit(front.clone(), Arc::clone(&is_over)));

    let mut seen = Vec::<String>::new();
    let mut restarted = Vec::new();
    let mut next = async || bounded(published.next()).await.unwrap().unwrap().decode().unwrap();
    for (number, (node, tasks)) in pool.into_iter().enumerate() {
        while seen.len() < 9 * (number + 1) {
            seen.push(next().await);
        }
        assert_eq!(node.drain(DEADLINE).await, 0);
        for task in tasks {
            bounded(task).await.unwrap();
        }
        restarted.push(worker(&format!("new{number}"), cluster.node(0), &front).await);
    }
    is_over.store(true, Ordering::SeqCst);
    let mut jobs = bounded(submitted).await.unwrap();
    while seen.len() < jobs.len() {
        seen.push(next().await);
    }
    let group = log(&front).topic("jobs").group("pool");
    until("all acknowledgements", async || (group.status().await.ok()?.lag == 0).then_some(()))
        .await;

    let appended = done.read(0, ReadLimits::default()).await.unwrap().records;
    let text = |value: &[u8]| String::from_utf8(value.to_vec()).unwrap();
    let mut appended = Vec::from_iter(appended.iter().map(|record| text(record.value())));
    [&mut jobs, &mut seen, &mut appended].into_iter().for_each(|all| all.sort());
    assert_eq!((&seen, &appended), (&jobs, &jobs));
    assert_eq!(text(&store.get("count").await.unwrap().unwrap().value), jobs.len().to_string());
}
