//! No operation waits for a timer.
//!
//! The clock is paused, and neither the network nor the disks take any time. So the clock advances
//! only while every task waits for a timer.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use zmesh::document::Documents;
use zmesh::host::Host;
use zmesh::jobs::{self, Jobs};
use zmesh::kv::{KeyRange, Kv};
use zmesh::log::groups::{GroupOptions, JobError};
use zmesh::log::{self, Log, ReadLimits, Record, Start};
use zmesh::replica::ReplicaSettings;
use zmesh::transport::memory::Network;
use zmesh::{Address, Builder, HandlerError, Node, NodeId};
use zmesh_client::internals::*;
use zmesh_server::internals::*;
use zmesh_storage::wal::MemoryDisk;
use zmesh_testkit::waiting::DEADLINE;
use zmesh_transport::transport::Options;

const MEMBERS: [&str; 3] = ["n1", "n2", "n3"];

/// Three members, and the operations that have waited.
struct Mesh {
    network: Network,
    members: Vec<(Node, Host)>,
    waits: Vec<(&'static str, Duration)>,
}

fn address(name: &str) -> Address {
    Address::tcp(name, 7_000)
}

impl Mesh {
    async fn start() -> Self {
        let mut mesh = Self { network: Network::new(1), members: Vec::new(), waits: Vec::new() };
        let ids = MEMBERS.map(|name| NodeId::new(name).unwrap());
        let mut settings = ReplicaSettings::new("/data", ids.to_vec());
        settings.wal.segment_bytes = 8 << 20;
        settings.wal.reserve_bytes = 0;
        for name in MEMBERS {
            let member = mesh.node(name).bind(address(name)).start().unwrap();
            let host = Host::start_on(Arc::new(MemoryDisk::new()), &member, &settings, 2).unwrap();
            mesh.members.push((member, host));
        }
        sleep(Duration::from_secs(10)).await;
        mesh
    }

    fn node(&self, name: &str) -> Builder {
        let transport = self.network.transport(Options::default());
        Node::builder(name).transport(transport).connect(address(MEMBERS[0]))
    }

    fn client(&self, name: &str) -> Node {
        self.node(name).start().unwrap()
    }

    async fn time<T>(&mut self, name: &'static str, operation: impl IntoFuture<Output = T>) -> T {
        let began = Instant::now();
        let result = operation.await;
        self.waits.extend(Some((name, began.elapsed())).filter(|(_, took)| !took.is_zero()));
        result
    }
}

#[tokio::test(start_paused = true)]
async fn first_messages_of_new_nodes_wait_for_no_timer() {
    let mut mesh = Mesh::start().await;
    let old = mesh.client("old");
    let server = mesh.node("server").bind(address("server")).start().unwrap();
    server.serve("echo", async |_, text: String| Ok::<_, HandlerError>(text)).unwrap();
    let mut direct = mesh.time("subscribe", server.subscribe("news")).await.unwrap();
    let hidden = mesh.client("hidden");
    let mut relayed = mesh.time("subscribe by a relay", hidden.subscribe("news")).await.unwrap();

    for caller in [old, mesh.client("caller")] {
        assert_eq!(mesh.time("call", caller.call::<_, String>("echo", "a")).await.unwrap(), "a");
    }
    let publisher = mesh.client("publisher");
    assert_eq!(mesh.time("publish", publisher.publish("news", "a")).await.unwrap(), 2);
    mesh.time("receive", direct.next()).await.unwrap().unwrap();
    mesh.time("receive by a relay", relayed.next()).await.unwrap().unwrap();
    assert!(mesh.time("flush", publisher.flush(DEADLINE)).await.is_empty());
    assert_eq!(mesh.waits, []);
}

#[tokio::test(start_paused = true)]
async fn operations_on_keys_wait_for_no_timer() {
    let mut mesh = Mesh::start().await;
    let client = mesh.client("client");
    let kv = Kv::new(&client);
    mesh.time("first set", kv.set("a", "1")).await.unwrap();
    let reader = Kv::new(&mesh.client("reader"));
    mesh.time("first get", reader.get("a")).await.unwrap().unwrap();
    let mut watch = mesh.time("watch", reader.watch(KeyRange::prefix("a"))).await.unwrap();
    mesh.time("set with a TTL", kv.set("a", "2").ttl(DEADLINE)).await.unwrap();
    mesh.time("change", watch.next()).await.unwrap();
    mesh.time("list", kv.list(KeyRange::all())).await.unwrap();

    let held = mesh.time("lock", kv.lock("lock", DEADLINE)).await.unwrap();
    let handover = async { tokio::join!(reader.lock("lock", DEADLINE), held.release()) };
    mesh.time("handover", handover).await.0.unwrap();

    let document = mesh.time("open", Documents::new(&client).open("plan")).await.unwrap();
    mesh.time("document", document.set(&json!({ "a": 1 }))).await.unwrap();
    assert_eq!(mesh.waits, []);
}

#[tokio::test(start_paused = true)]
async fn operations_on_topics_wait_for_no_timer() {
    let mut mesh = Mesh::start().await;
    let client = mesh.client("client");
    let topic = Log::new(&client).topic("orders");
    mesh.time("first append", topic.append(Record::new("a"))).await.unwrap();
    mesh.time("tail", topic.tail(Start::First).next()).await.unwrap();
    let group = topic.group("packers");
    mesh.time("create", group.create(Start::First, GroupOptions::default())).await.unwrap();
    let mut consumer = mesh.time("join", group.consumer("one").join()).await.unwrap();
    let delivery = mesh.time("deliver", consumer.next()).await.unwrap();
    mesh.time("nack", delivery.nack(Duration::ZERO)).await.unwrap();
    let delivery = mesh.time("deliver again", consumer.next()).await.unwrap();
    mesh.time("ack", delivery.ack()).await.unwrap();
    mesh.time("leave", consumer.leave()).await.unwrap();
    assert_eq!(mesh.waits, []);
}

#[tokio::test(start_paused = true)]
async fn jobs_wait_for_no_timer() {
    let mut mesh = Mesh::start().await;
    let worker = mesh.client("worker");
    let halve = async |_, number: u32| match number % 2 {
        0 => Ok(number / 2),
        _ => Err(JobError::from("odd")),
    };
    let work = Jobs::queue(&worker, "halves").work(halve).tries(1);
    let _worker = mesh.time("start", work.start()).await.unwrap();

    let client = mesh.client("client");
    let halves = Jobs::queue(&client, "halves");
    let result = async |job: Result<jobs::JobHandle, _>| job?.result::<u32>(DEADLINE).await;
    let plain = async { result(halves.enqueue(&2).await).await };
    assert_eq!(mesh.time("result", plain).await.unwrap(), 1);
    let failing = async { result(halves.enqueue(&1).await).await };
    assert!(matches!(mesh.time("failure", failing).await, Err(jobs::Error::Failed(_))));
    let unique = async { result(halves.enqueue(&4).id("four").await).await };
    assert_eq!(mesh.time("result by id", unique).await.unwrap(), 2);
    assert_eq!(mesh.waits, []);
}

#[tokio::test(start_paused = true)]
async fn wait_for_a_result_ends_when_its_queue_is_deleted() {
    let mesh = Mesh::start().await;
    let node = mesh.client("client");
    let job = Jobs::queue(&node, "halves").enqueue(&2).await.unwrap();
    let delete = async {
        sleep(Duration::from_secs(1)).await;
        Log::new(&node).topic("halves").delete().await.unwrap();
    };
    let began = Instant::now();
    let (result, ()) = tokio::join!(job.result::<u32>(Duration::from_secs(60)), delete);
    assert!(matches!(result, Err(jobs::Error::NoResult)), "{result:?}");
    // A result may follow its acknowledgement by 2 s.
    assert_eq!(began.elapsed(), Duration::from_secs(3));
}

#[tokio::test(start_paused = true)]
async fn consumer_learns_of_the_deletion_of_its_topic() {
    let mut mesh = Mesh::start().await;
    let topic = Log::new(&mesh.client("client")).topic("orders");
    let group = topic.group("packers");
    group.create(Start::First, GroupOptions::default()).await.unwrap();
    let mut consumer = group.consumer("one").join().await.unwrap();
    assert!(timeout(Duration::from_secs(1), consumer.next()).await.is_err());
    topic.delete().await.unwrap();
    mesh.time("deletion", consumer.next()).await.unwrap_err();
    assert_eq!(mesh.waits, []);
}

#[tokio::test(start_paused = true)]
async fn consumer_group_is_empty_with_the_last_acknowledgement_of_any_consumer() {
    let mesh = Mesh::start().await;
    let [own, other] = ["own", "other"].map(|it| Log::new(&mesh.client(it)).topic("orders"));
    own.append_batch(vec![Record::new("a"); 3]).await.unwrap();
    own.group("packers").create(Start::First, GroupOptions::default()).await.unwrap();
    let mut consumer = other.group("packers").consumer("other").join().await.unwrap();
    let began = Instant::now();
    let consume = async {
        for _ in 0..3 {
            sleep(Duration::from_millis(2_345)).await;
            consumer.next().await.unwrap().ack().await.unwrap();
        }
    };
    let group = own.group("packers");
    assert_eq!(tokio::join!(group.until_empty(), consume).0, 0);
    assert_eq!(began.elapsed(), Duration::from_millis(3 * 2_345));
}

#[tokio::test(start_paused = true)]
async fn job_of_a_transaction_is_found_when_it_has_been_relayed() {
    let mut mesh = Mesh::start().await;
    let client = mesh.client("client");
    let halves = Jobs::queue(&client, "halves");
    let kv = Kv::new(&client);
    halves.enqueue(&2).await.unwrap();
    for number in 0..5 {
        let prepared = halves.enqueue(&number).prepare().await.unwrap();
        kv.txn().then_enqueue(&prepared).await.unwrap();
        mesh.time("status", prepared.jobs()[0].status()).await.unwrap();
    }
    assert_eq!(mesh.waits, []);
}

#[tokio::test(start_paused = true)]
async fn check_for_a_result_does_not_wait_for_a_full_queue() {
    let mut mesh = Mesh::start().await;
    let client = mesh.client("client");
    let halves = Jobs::queue(&client, "halves");
    halves.enqueue(&2).await.unwrap();
    let options = halves.topic().view().await.unwrap().options;
    halves.topic().configure(log::TopicOptions { records: Some(1), ..options }).await.unwrap();
    let prepared = halves.enqueue(&4).prepare().await.unwrap();
    Kv::new(&client).txn().then_enqueue(&prepared).await.unwrap();
    let checked = mesh.time("check", prepared.jobs()[0].result::<u32>(Duration::ZERO)).await;
    assert!(matches!(checked, Err(jobs::Error::Timeout(_))), "{checked:?}");
    assert_eq!(mesh.waits, []);
}

/// Here the network has a rate, so the clock measures the bytes that are transferred.
#[tokio::test(start_paused = true)]
async fn small_pages_do_not_transfer_their_large_batch_again() {
    let mesh = Mesh::start().await;
    let topic = Log::new(&mesh.client("client")).topic("orders");
    let records = Vec::from_iter((0..3_050).map(|it| Record::new(format!("{it:1000}"))));
    topic.append_batch(records.clone()).await.unwrap();
    mesh.network.set_rate(10_000_000);
    let began = Instant::now();
    topic.read(0, ReadLimits::default()).await.unwrap();
    let whole = began.elapsed();
    // Two readers take turns, and one of them goes backward.
    let starts = (0..records.len()).step_by(100);
    for from in starts.clone().zip(starts.rev()).flat_map(<[usize; 2]>::from) {
        let page = topic.read(from as u64, ReadLimits { records: 100, ..ReadLimits::PAGE });
        let found = page.await.unwrap().records.into_iter().map(|it| it.record);
        assert!(found.eq(records[from..].iter().take(100).cloned()), "{from}");
    }
    // The last page is short, so each reader asks a replica for it.
    assert!(began.elapsed() < 6 * whole, "{:?} and {whole:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn next_page_of_a_batch_reflects_a_trim_and_a_new_topic() {
    let mesh = Mesh::start().await;
    let reader = Log::new(&mesh.client("reader"));
    let limits = ReadLimits { records: 2, ..ReadLimits::PAGE };
    let page = async |from| reader.topic("orders").read(from, limits).await;
    let topic = Log::new(&mesh.client("writer")).topic("orders");
    let [old, new] = ["old", "new"].map(|it| Record::new(it.repeat(10_000)));
    topic.append_batch(vec![old; 10]).await.unwrap();
    page(0).await.unwrap();
    topic.delete().await.unwrap();
    topic.append_batch(vec![new.clone(); 10]).await.unwrap();
    assert!(page(2).await.unwrap().records[0].record == new);
    topic.trim(6).await.unwrap();
    let refusal = log::Refusal::OffsetTooOld { first: 6 };
    assert_eq!(page(4).await, Err(log::Error::Refused(refusal)));
}
