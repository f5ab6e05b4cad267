//! Retry-safe writes on real nodes: a counter that several clients increment stays exact while
//! leaders are killed and replies are lost.
//!
//! `ZMESH_KILLS=1000 cargo test --test api sessions::counter` kills that many leaders instead of
//! the usual few.
#![expect(clippy::disallowed_methods, reason = "polls for a condition with a deadline")]

use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use zmesh::replica::session::{IdempotencyKey, Inquiry};
use zmesh::replica::{
    AppliedLog, Client, ClientError, CommandId, Effects, Image, InvalidSnapshot, Machine, Replica,
    ReplicaSettings, Role,
};
use zmesh::testing::TestCluster;
use zmesh::transport::memory::Network;
use zmesh::{Address, Effect, ErrorCode, Node, NodeId};
use zmesh_member::internals::*;
use zmesh_protocol::replica::submission::Submission;
use zmesh_replica::{FEATURE_LEVEL, Progress};
use zmesh_storage::wal::{self, MemoryDisk};
use zmesh_testkit::raw::Raw;
use zmesh_testkit::scale;
use zmesh_testkit::waiting::until;

const NAME: &str = "counter";
const DEADLINE: Duration = Duration::from_secs(60);
const CLIENTS: usize = 4;

/// Counts its commands, so that a command applied twice is visible.
#[derive(Default)]
struct Counter(u64);

impl Machine for Counter {
    fn apply(&mut self, _: u64, _: &Bytes, _: &mut Effects) -> Bytes {
        self.0 += 1;
        Bytes::copy_from_slice(&self.0.to_le_bytes())
    }

    fn query(&self, _: &Bytes, _: &dyn AppliedLog) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_le_bytes())
    }

    /// Waits until the count reaches the number in the query.
    fn poll_query(&self, query: &Bytes, past: &dyn AppliedLog) -> Option<Bytes> {
        (self.0 >= number(query)).then(|| self.query(query, past))
    }

    fn snapshot(&self) -> Image {
        let count = self.0;
        Box::new(move |out| out.write_all(&count.to_le_bytes()))
    }

    fn restore(&mut self, snapshot: &mut dyn Read) -> Result<(), InvalidSnapshot> {
        let mut bytes = [0; 8];
        snapshot.read_exact(&mut bytes)?;
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }
}

async fn cluster() -> TestCluster {
    TestCluster::builder(3).service(NAME, Counter::default).start().await.unwrap()
}

/// A cluster in virtual time, for tests that count log entries. In real time, a stall adds those of
/// elections and resubmissions.
struct QuietCluster {
    network: Network,
    members: [(Node, Replica); 3],
    node: Node,
}

impl QuietCluster {
    async fn start() -> Self {
        let network = Network::new(0);
        let ports = [1, 2, 3];
        let address = |port| Address::tcp("memory", port);
        let id = |port| NodeId::new(&format!("n{port}")).unwrap();
        let node = |port| {
            let transport = network.transport(Default::default());
            let node = Node::builder(id(port).as_str()).transport(transport);
            node.bind(address(port)).connect(address(1)).start().unwrap()
        };
        let settings = ReplicaSettings {
            wal: wal::Options { segment_bytes: 1 << 20, reserve_bytes: 0, ..Default::default() },
            ..ReplicaSettings::new("/data", ports.map(id).to_vec())
        };
        let members = ports.map(node).map(|node| {
            let disk = Arc::new(MemoryDisk::new());
            let replica = Replica::start_on(disk, &node, NAME, settings.clone(), Counter(0));
            (node, replica)
        });
        let cluster = Self { node: node(4), network, members };
        // The first leader proposes the feature level and the retention of responses.
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(cluster.client().agreed_level(), FEATURE_LEVEL);
        cluster
    }

    fn client(&self) -> Client {
        Client::new(&self.node, NAME)
    }

    async fn raw_peer(&self) -> Raw {
        let transport = Box::new(self.network.transport(Default::default()));
        Raw::join_with(transport, "raw", self.members[0].0.address().unwrap()).await
    }
}

fn number(bytes: &Bytes) -> u64 {
    u64::from_le_bytes(bytes[..].try_into().unwrap())
}

async fn count(client: &Client) -> u64 {
    number(&client.query(Bytes::new()).await.unwrap().1.response)
}

fn increment() -> Bytes {
    Bytes::from_static(b"increment")
}

/// Returns the node that leads the counter's Raft group.
async fn leader(cluster: &TestCluster) -> usize {
    let end = Instant::now() + DEADLINE;
    loop {
        for node in (0..cluster.nodes()).filter(|node| cluster.is_running(*node)) {
            let progress = cluster.service(node, NAME).status().await;
            if matches!(progress, Progress::Running(status) if status.role == Role::Leader) {
                return node;
            }
        }
        assert!(Instant::now() < end, "the counter has no leader");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Increments until stopped and returns the number of increments. Results must strictly increase: a
/// repeated one would belong to another increment.
async fn increment_until(client: Client, stop: Arc<AtomicBool>, done: Arc<AtomicU64>) -> u64 {
    let mut increments = 0;
    let mut last = 0;
    while !stop.load(Ordering::SeqCst) {
        let (_, applied) = client.command(increment()).await.unwrap();
        let result = number(&applied.response);
        assert!(result > last, "{result} after {last}");
        last = result;
        increments += 1;
        done.fetch_add(1, Ordering::SeqCst);
    }
    increments
}

/// Any replica answers a waiting query once its condition holds, or with the current state at the
/// deadline.
#[tokio::test]
async fn waiting_query_is_answered_when_its_condition_holds_or_at_its_deadline() {
    let cluster = cluster().await;
    leader(&cluster).await;
    let client = Client::new(cluster.client(), NAME).with_timeout(DEADLINE);
    let two = Bytes::copy_from_slice(&2_u64.to_le_bytes());
    let waiting: Vec<_> = (0..cluster.nodes())
        .map(|node| {
            let replica = cluster.service(node, NAME).clone();
            let two = two.clone();
            tokio::spawn(async move { replica.wait(two, DEADLINE).await })
        })
        .collect();
    client.command(increment()).await.unwrap();
    // A remote replica has 100 ms for such an answer, which a busy machine can exceed.
    let local = cluster.service(0, NAME);
    local.wait(Bytes::copy_from_slice(&1_u64.to_le_bytes()), DEADLINE).await.unwrap();
    let early = local.wait(two.clone(), Duration::from_millis(500)).await.unwrap();
    assert_eq!(number(&early.response), 1, "answered at the deadline");
    assert!(waiting.iter().all(|waiting| !waiting.is_finished()));
    client.command(increment()).await.unwrap();
    for waiting in waiting {
        let answer = tokio::time::timeout(DEADLINE, waiting).await.unwrap().unwrap().unwrap();
        assert_eq!(number(&answer.response), 2);
    }
    assert_eq!(number(&client.wait(two).await.unwrap().1.response), 2, "condition already holds");
}

/// No increment is lost or applied twice, however many leaders are killed with replies pending.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counter_is_exact_after_many_leaders_were_killed() {
    let kills =
        std::env::var("ZMESH_KILLS").map_or_else(|_| scale(3, 20), |kills| kills.parse().unwrap());
    let mut cluster = cluster().await;
    let stop = Arc::new(AtomicBool::new(false));
    let done = Arc::new(AtomicU64::new(0));
    let clients = (0..CLIENTS).map(|at| {
        // Some sessions are used by one task and some by two.
        let client = Client::new(cluster.client(), NAME).with_timeout(DEADLINE);
        let again = (client.clone(), Arc::clone(&stop), Arc::clone(&done));
        let first = tokio::spawn(increment_until(client, Arc::clone(&stop), Arc::clone(&done)));
        let second =
            (at % 2 == 0).then(|| tokio::spawn(increment_until(again.0, again.1, again.2)));
        [Some(first), second]
    });
    let clients: Vec<_> = clients.flatten().flatten().collect();
    for _ in 0..kills {
        // Kill each leader with increments in flight, after some have completed.
        let before = done.load(Ordering::SeqCst);
        let end = Instant::now() + DEADLINE;
        while done.load(Ordering::SeqCst) < before + 10 {
            assert!(Instant::now() < end, "no increments");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let leader = leader(&cluster).await;
        cluster.kill(leader);
        cluster.restart(leader).await.unwrap();
    }
    stop.store(true, Ordering::SeqCst);
    let mut increments = 0;
    for client in clients {
        increments += client.await.unwrap();
    }
    let client = Client::new(cluster.client(), NAME).with_timeout(DEADLINE);
    assert_eq!(count(&client).await, increments);
}

/// A timeout with an unknown outcome returns the command id, with which the outcome can be queried.
#[tokio::test]
async fn unknown_outcome_can_be_queried() {
    let mut cluster = cluster().await;
    let client = Client::new(cluster.client(), NAME);
    client.clone().with_timeout(DEADLINE).command(increment()).await.unwrap();
    let leader = leader(&cluster).await;
    let others: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
    for node in &others {
        cluster.kill(*node);
    }
    // The leader accepts the command but cannot commit it.
    let error = client.clone().with_timeout(Duration::from_secs(1)).command(increment()).await;
    let error = error.unwrap_err();
    let ClientError::Unknown { command: Some(id), .. } = error else { panic!("{error}") };
    assert_eq!(error.effect(), Effect::Unknown);
    for node in &others {
        cluster.restart(*node).await.unwrap();
    }
    let patient = client.clone().with_timeout(DEADLINE);
    // The earlier command is either applied before this one or never.
    let (_, later) = patient.command(increment()).await.unwrap();
    match patient.inquire(id).await.unwrap() {
        Inquiry::Done { index, response } => {
            assert!(index < later.index);
            assert_eq!((number(&response), number(&later.response)), (2, 3));
        }
        Inquiry::NotSeen => assert_eq!(number(&later.response), 2),
        other @ (Inquiry::Expired | Inquiry::Forgotten | Inquiry::InProgress) => {
            panic!("{other:?}")
        }
    }
}

/// Waits until the members have agreed on this build's feature level.
async fn wait_for_feature_level(client: &Client) {
    let end = Instant::now() + DEADLINE;
    while client.agreed_level() < FEATURE_LEVEL {
        assert!(Instant::now() < end, "still level {}", client.agreed_level());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A short-lived client adds one log entry per write. A long-lived one adds one more, for its
/// session.
#[tokio::test(start_paused = true)]
async fn write_is_one_entry_of_the_log() {
    let cluster = QuietCluster::start().await;
    let client = || cluster.client();
    let end = async || client().query(Bytes::new()).await.unwrap().1.index;
    let before = end().await;
    for number in 1..=3 {
        let client = client();
        let (_, applied) = client.command(increment()).await.unwrap();
        client.end().await.unwrap();
        assert_eq!((applied.index, end().await), (before + number, before + number));
    }
    let client = client();
    let before = before + 3;
    let mut indexes = Vec::new();
    for _ in 0..10 {
        indexes.push(client.command(increment()).await.unwrap().1.index - before);
    }
    assert_eq!(indexes, [1, 2, 3, 4, 5, 6, 7, 8, 10, 11], "the ninth write opens a session");
}

/// A client that lost a reply retries on other nodes and under later leaders, and gets the same
/// outcome.
#[tokio::test]
async fn command_with_an_id_is_applied_once_across_nodes_and_leaders() {
    let mut cluster = cluster().await;
    let client = Client::new(cluster.client(), NAME).with_timeout(DEADLINE);
    wait_for_feature_level(&client).await;
    let half = |number: u64| 1 << 63 | number;
    let id = CommandId { session: half(7), serial: half(9) };
    let submission = Submission::Numbered { id, lowest: 0, command: increment() }.encode();
    let mut outcomes = Vec::new();
    for round in 0..3 {
        for node in 0..cluster.nodes() {
            let address = cluster.node(node).address().unwrap().clone();
            let mut raw = Raw::join(&format!("stranger-{round}-{node}"), &address).await;
            let submit = async || raw.request("_counter.command", &submission).await.ok();
            let answer = until("an outcome after the election", submit).await;
            // The outcome follows the index and the term in the reply.
            outcomes.push(answer.slice(17..));
        }
        let leader = leader(&cluster).await;
        cluster.kill(leader);
        cluster.restart(leader).await.unwrap();
    }
    assert!(outcomes.iter().all(|outcome| *outcome == outcomes[0]), "{outcomes:?}");
    assert_eq!(count(&client).await, 1);
}

/// Clients that share an idempotency key apply the write only once.
#[tokio::test]
async fn write_with_an_idempotency_key_is_applied_once_by_several_clients() {
    let cluster = cluster().await;
    let client = || Client::new(cluster.client(), NAME).with_timeout(DEADLINE);
    let key = IdempotencyKey::new(7, 1);
    let writes = (0..8).map(|_| {
        let client = client().once(key);
        tokio::spawn(async move { client.command(increment()).await.unwrap().1 })
    });
    let mut applied = Vec::new();
    for write in writes.collect::<Vec<_>>() {
        applied.push(write.await.unwrap());
    }
    assert!(applied.iter().all(|it| it.index == applied[0].index && number(&it.response) == 1));
    let other = client().once(IdempotencyKey::new(7, 2)).command(increment()).await.unwrap_err();
    assert_eq!((other.code(), other.effect()), (ErrorCode::SerialMismatch, Effect::None));
    client().once(key.step(1)).command(increment()).await.unwrap();
    assert_eq!(count(&client()).await, 2);
}

/// If a session has ended, a command that was not applied in it is transparently retried in a new
/// one.
#[tokio::test(start_paused = true)]
async fn command_of_an_ended_session_is_applied_in_a_new_one() {
    let cluster = QuietCluster::start().await;
    let client = cluster.client();
    for _ in 0..8 {
        client.command(increment()).await.unwrap();
    }
    let (_, ninth) = client.command(increment()).await.unwrap();
    // The previous entry opened the session. End it from another client.
    let end = Submission::End { session: ninth.index - 1 }.encode();
    cluster.raw_peer().await.request("_counter.command", &end).await.unwrap();
    let (_, tenth) = client.command(increment()).await.unwrap();
    assert_eq!((number(&tenth.response), tenth.index), (10, ninth.index + 4));
    client.end().await.unwrap();
    client.end().await.unwrap();
    let (_, last) = client.command(increment()).await.unwrap();
    assert_eq!(number(&last.response), 11);
}

/// Replicas retain the responses that follow an unresolved command only up to a byte limit.
#[tokio::test]
async fn lost_write_does_not_stop_writes_with_large_responses() {
    let cluster = cluster().await;
    let kv = cluster.kv().with_timeout(DEADLINE);
    // The ninth write opens the session.
    for _ in 0..10 {
        kv.set("large", vec![0_u8; 100_000]).await.unwrap();
    }
    let cancelled = futures_util::FutureExt::now_or_never(kv.set("lost", "").into_future());
    assert!(cancelled.is_none());
    for _ in 0..10 {
        kv.txn().then(zmesh::kv::Operation::get("large")).await.unwrap();
    }
}
