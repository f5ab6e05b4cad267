//! The workers that run the benchmark's operations.
//!
//! Each client is a separate node, with one task per outstanding operation.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use zmesh::keys::{AllowList, Allowed, KeyFileError, KeyPair, Role};
use zmesh::kv::{KeyRange, Kv, Operation, StepResult};
use zmesh::log::{Log, Record, Start, Tail, Topic, TopicOptions};
use zmesh::replica::Acks;
use zmesh::transport::Kind;
use zmesh::{Call, Node, NodeId};
use zmesh_base::{Clock, Time};

use super::recorder::LatencyRecorder;
use super::schedule::BenchSchedule;
use super::{Scenario, Stop};
use crate::cli::connect::client;
use crate::cli::output::failure::{Exit, Failure};

/// The subject of the echo handler of `zmesh serve`.
const ECHO: &str = "zmesh.echo";
/// The subject that ticks are sent to.
const SINK: &str = "bench.tick";
/// Maximum number of in-flight ticks; less than the queue capacity.
const TICKS_MAX: u64 = 1_024;
/// Timeout of one operation.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Time to wait for in-flight messages at the end of a run.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Operations per transaction when preloading keys.
const FILL: u64 = 100;
/// Size of the timestamp at the start of tick and tail payloads.
pub(super) const STAMP_BYTES: usize = 8;

/// The parameters of one measurement.
#[derive(Clone, Debug)]
pub(super) struct BenchPlan {
    pub(super) scenario: Scenario,
    pub(super) clients: u16,
    pub(super) outstanding: u16,
    pub(super) payload: usize,
    pub(super) keys: u64,
    /// Percentage of reads in `mixed`.
    pub(super) reads: u8,
    pub(super) acks: Acks,
    pub(super) stale: bool,
    pub(super) seed: u64,
    /// The clients' transport.
    pub(super) transport: Kind,
    pub(super) schedule: BenchSchedule,
}

/// State shared by all tasks.
#[derive(Debug)]
pub(super) struct BenchState {
    plan: BenchPlan,
    /// The key prefix and topic name.
    name: String,
    clock: Clock,
    began: Time,
    next: AtomicU64,
    stops: AtomicBool,
    pub(super) recorder: Mutex<LatencyRecorder>,
    /// Numbers of the acknowledged writes, in scenarios that verify them.
    acknowledged: Mutex<Vec<u64>>,
    /// Messages sent whose latency is recorded by the receiver.
    sent: AtomicU64,
    received: AtomicU64,
}

/// A running workload.
pub(super) struct RunningLoad {
    pub(super) shared: Arc<BenchState>,
    nodes: Vec<Node>,
    tasks: JoinSet<()>,
    followers: JoinSet<()>,
}

/// The state of one task.
#[derive(Clone)]
struct BenchTask {
    shared: Arc<BenchState>,
    node: Node,
    peer: NodeId,
    kv: Kv,
    topic: Topic,
    /// The node that receives the ticks.
    sink: NodeId,
}

impl RunningLoad {
    /// Connects the clients, preloads the keys to be read, and starts the workload.
    pub(super) async fn start(
        plan: BenchPlan,
        name: String,
        client: impl Fn(Kind) -> Result<Node, Failure>,
        peer: &NodeId,
        stop: &Stop,
    ) -> Result<Self, Failure> {
        let clock = Clock::start();
        let mut nodes = Vec::new();
        for _ in 0..plan.clients {
            if *stop.borrow() {
                return Err(Failure::new(
                    Exit::Refused,
                    "interrupted while connecting the clients",
                ));
            }
            let node = client(plan.transport)?;
            if !client::joins(&node, peer, OPERATION_TIMEOUT).await {
                let message = format!("{peer} did not respond within {OPERATION_TIMEOUT:?}");
                return Err(Failure::new(Exit::Unreachable, message));
            }
            nodes.push(node);
        }
        let kv = Kv::new(&nodes[0]).with_timeout(OPERATION_TIMEOUT);
        if matches!(plan.scenario, Scenario::Get | Scenario::Mixed)
            && let Err(failure) = fill(&kv, &plan, &name, stop).await
        {
            // Remove the preloaded keys, because the cluster may outlive the benchmark.
            clear(&kv, &name).await;
            return Err(failure);
        }
        let defaults = TopicOptions::default();
        if plan.scenario.writes_records() && plan.payload > defaults.record_bytes_max as usize {
            let record_bytes_max = u32::try_from(plan.payload).unwrap_or(u32::MAX);
            let topic = Log::new(&nodes[0]).with_timeout(OPERATION_TIMEOUT).topic(name.clone());
            let created = topic.create(TopicOptions { record_bytes_max, ..defaults }).await;
            created.map_err(|error| Failure::from_error(Exit::Refused, &error))?;
        }
        let shared = Arc::new(BenchState {
            plan,
            name,
            clock,
            began: clock.now(),
            next: AtomicU64::new(0),
            stops: AtomicBool::new(false),
            recorder: Mutex::new(LatencyRecorder::new()),
            acknowledged: Mutex::new(Vec::new()),
            sent: AtomicU64::new(0),
            received: AtomicU64::new(0),
        });
        let mut work = Self { shared, nodes, tasks: JoinSet::new(), followers: JoinSet::new() };
        work.begin(peer).await?;
        Ok(work)
    }

    async fn begin(&mut self, peer: &NodeId) -> Result<(), Failure> {
        let mut sink = None;
        if self.shared.plan.scenario == Scenario::Tick {
            sink = Some(self.sink(&self.nodes[0].status().cluster).await?);
        } else if self.shared.plan.scenario == Scenario::Tail {
            let log = Log::new(&self.nodes[0]).with_timeout(OPERATION_TIMEOUT);
            let tail = log.topic(self.shared.name.clone()).tail(Start::First);
            self.followers.spawn(follow(Arc::clone(&self.shared), tail));
        }
        let plan = self.shared.plan.clone();
        for (number, node) in self.nodes.iter().take(usize::from(plan.clients)).enumerate() {
            let log = Log::new(node).with_timeout(OPERATION_TIMEOUT);
            let client = BenchTask {
                shared: Arc::clone(&self.shared),
                node: node.clone(),
                peer: peer.clone(),
                kv: Kv::new(node).with_timeout(OPERATION_TIMEOUT).with_acks(plan.acks),
                topic: log.topic(self.shared.name.clone()),
                sink: sink.clone().unwrap_or_else(|| peer.clone()),
            };
            for task in 0..u64::from(plan.outstanding) {
                let seed = plan.seed ^ (number as u64) << 32 ^ task;
                self.tasks.spawn(client.clone().run(fastrand::Rng::with_seed(seed)));
            }
        }
        Ok(())
    }

    /// Starts a node in this process that receives the ticks, and connects all clients to it.
    async fn sink(&mut self, cluster: &str) -> Result<NodeId, Failure> {
        let id = format!("cli-sink-{}", uuid::Uuid::new_v4().simple());
        let builder = Node::builder(&id[..25]).cluster(cluster).bind("tcp://127.0.0.1:0");
        let mut builder = builder.transport_kind(self.shared.plan.transport);
        if let Some(clients) = self.allow_list() {
            builder = builder.keys(KeyPair::generate().map_err(KeyFileError::New)?).allow(clients);
        }
        let sink = builder.start().map_err(|error| Failure::from_error(Exit::Refused, &error))?;
        let shared = Arc::clone(&self.shared);
        let handler = move |call: Call| {
            shared.record_arrival(&call.payload);
            std::future::ready(Ok(Bytes::new()))
        };
        let registered = sink.on(SINK).tick_raw(handler);
        registered.map_err(|error| Failure::from_error(Exit::Refused, &error))?;
        let key = sink.keys().map(KeyPair::public);
        let address = sink.address().expect("it is bound").clone().with_key(key);
        for node in &self.nodes {
            let dialed = node.connect(address.clone());
            dialed.map_err(|error| Failure::from_error(Exit::Refused, &error))?;
            if !client::joins(node, sink.id(), OPERATION_TIMEOUT).await {
                return Err(Failure::new(Exit::Unreachable, "the tick receiver did not respond"));
            }
        }
        let id = sink.id().clone();
        self.nodes.push(sink);
        Ok(id)
    }

    /// Lists the keys of the clients, or returns `None` if they have none.
    fn allow_list(&self) -> Option<AllowList> {
        let mut list = AllowList::default();
        for node in &self.nodes {
            let allowed = Allowed { node: node.id().clone(), role: Role::Client, until: None };
            list.insert(node.keys()?.public(), allowed);
        }
        Some(list)
    }

    /// Lets the tasks finish their operations and waits for in-flight messages. Operations that
    /// were scheduled but never started are counted, because they would have been the slowest.
    pub(super) async fn end(&mut self) {
        let shared = Arc::clone(&self.shared);
        let now = self.shared.elapsed();
        let not_begun = shared.plan.schedule.not_begun(shared.next.load(Ordering::Relaxed), now);
        shared.stops.store(true, Ordering::Relaxed);
        while tokio::time::timeout(DRAIN_TIMEOUT, self.join()).await.is_err() {
            tracing::warn!(
                "still waiting for operations in flight ({}); each has {OPERATION_TIMEOUT:?}",
                self.tasks.len()
            );
        }
        let drained = async {
            while shared.in_flight() > 0 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        drop(tokio::time::timeout(DRAIN_TIMEOUT, drained).await);
        self.followers.shutdown().await;
        let mut recorder = shared.recorder.lock();
        recorder.missing("NOT_BEGUN", not_begun);
        recorder.missing("NOT_RECEIVED", shared.in_flight());
    }

    async fn join(&mut self) {
        while self.tasks.join_next().await.is_some() {}
    }

    /// Returns the number of acknowledged writes that cannot be read back.
    pub(super) async fn lost(&self) -> Result<u64, Failure> {
        let kv = Kv::new(&self.nodes[0]).with_timeout(OPERATION_TIMEOUT);
        let acknowledged = std::mem::take(&mut *self.shared.acknowledged.lock());
        let mut lost = 0;
        for chunk in acknowledged.chunks(64) {
            let reads = chunk.iter().map(|number| {
                tokio::spawn({
                    let kv = kv.clone();
                    let key = self.shared.key(*number);
                    async move { kv.get(key).await }
                })
            });
            let reads: Vec<_> = reads.collect();
            for read in reads {
                let found = read.await.expect("a read does not panic");
                let found =
                    found.map_err(|error| Failure::from_error(Exit::Unreachable, &error))?;
                lost += u64::from(found.is_none());
            }
        }
        Ok(lost)
    }

    /// Removes what was written, and closes the nodes.
    pub(super) async fn clean_up(self, keeps: bool) {
        let kv = Kv::new(&self.nodes[0]).with_timeout(OPERATION_TIMEOUT);
        if !keeps && self.shared.plan.scenario.writes_keys() {
            clear(&kv, &self.shared.name).await;
        }
        if !keeps && self.shared.plan.scenario.writes_records() {
            let log = Log::new(&self.nodes[0]).with_timeout(OPERATION_TIMEOUT);
            let name = &self.shared.name;
            if let Err(error) = log.topic(name.clone()).delete().await
                && error.code() != zmesh::ErrorCode::TopicUnknown
            {
                tracing::warn!("the benchmark's topic {name} may remain: {error}");
            }
        }
        let stops = self.nodes.into_iter().map(|node| async move { node.stop().await });
        stops.collect::<JoinSet<()>>().join_all().await;
    }
}

/// Clears the keys of the run called `name`. A failure is only reported, so that the results are
/// still printed.
async fn clear(kv: &Kv, name: &str) {
    loop {
        let range = KeyRange::prefix(format!("{name}/"));
        let results = match kv.txn().then(Operation::ClearRange { range }).await {
            Ok(cleared) => cleared.results,
            Err(error) => {
                return tracing::warn!("the benchmark's keys under {name}/ may remain: {error}");
            }
        };
        if !matches!(results.first(), Some(StepResult::ClearedRange { has_more: true, .. })) {
            return;
        }
    }
}

async fn fill(kv: &Kv, plan: &BenchPlan, name: &str, stop: &Stop) -> Result<(), Failure> {
    let value = Bytes::from(vec![0xA5; plan.payload]);
    // One Raft entry holds a few hundred KiB.
    let batch = (256 * 1024 / (plan.payload as u64 + 64)).clamp(1, FILL);
    for first in (0..plan.keys).step_by(usize::try_from(batch).unwrap_or(1)) {
        if *stop.borrow() {
            return Err(Failure::new(Exit::Refused, "interrupted while preloading keys"));
        }
        let numbers = first..(first + batch).min(plan.keys);
        let set = |number| Operation::set(key(name, number), value.clone());
        let filled = numbers.fold(kv.txn(), |txn, number| txn.then(set(number))).await;
        filled.map_err(|error| Failure::from_error(Exit::Refused, &error))?;
    }
    Ok(())
}

/// Returns the key with this number. Like those of applications, the keys share long prefixes.
fn key(name: &str, number: u64) -> String {
    format!("{name}/tenants/{}/users/{}/profile", 40 + number % 8, 100_000 + number)
}

impl BenchState {
    /// Returns the time since the start of the run.
    pub(super) fn elapsed(&self) -> Duration {
        self.clock.now() - self.began
    }

    fn key(&self, number: u64) -> String {
        key(&self.name, number)
    }

    /// Returns the number of messages sent but not yet received.
    fn in_flight(&self) -> u64 {
        let received = self.received.load(Ordering::Relaxed);
        self.sent.load(Ordering::Relaxed).saturating_sub(received)
    }

    fn done(&self, began: Duration) {
        let now = self.elapsed();
        if self.plan.schedule.counts(began) {
            let at = now.saturating_sub(self.plan.schedule.warm_up);
            self.recorder.lock().done(at, now.saturating_sub(began));
        }
    }

    fn failed(&self, began: Duration, code: zmesh::ErrorCode) {
        if self.plan.schedule.counts(began) {
            let at = self.elapsed().saturating_sub(self.plan.schedule.warm_up);
            self.recorder.lock().failed(at, code.name());
        }
    }

    /// Records the arrival of a message that starts with its send time.
    fn record_arrival(&self, payload: &[u8]) {
        self.received.fetch_add(1, Ordering::Relaxed);
        if let Some(stamp) = payload.first_chunk::<STAMP_BYTES>() {
            self.done(Duration::from_nanos(u64::from_le_bytes(*stamp)));
        }
    }

    /// Builds a payload, which starts with a timestamp if the receiver records the latency.
    fn payload(&self, began: Duration) -> Bytes {
        let mut out = BytesMut::with_capacity(self.plan.payload);
        if self.plan.scenario.is_stamped() {
            out.put_u64_le(u64::try_from(began.as_nanos()).unwrap_or(u64::MAX));
        }
        out.resize(self.plan.payload, 0xA5);
        out.freeze()
    }
}

/// Receives every record of the topic.
async fn follow(shared: Arc<BenchState>, mut tail: Tail) {
    loop {
        match tail.next().await {
            Ok(stored) => shared.record_arrival(stored.value()),
            // The topic is created by its first record, and replicas can be temporarily
            // unavailable.
            Err(error) if error.is_retryable() => {}
            Err(error) => return shared.failed(shared.elapsed(), error.code()),
        }
    }
}

impl BenchTask {
    async fn run(self, mut rng: fastrand::Rng) {
        let shared = Arc::clone(&self.shared);
        let schedule = self.shared.plan.schedule;
        while !shared.stops.load(Ordering::Relaxed) {
            let number = shared.next.fetch_add(1, Ordering::Relaxed);
            let now = shared.elapsed();
            let Some(at) = schedule.intended(number, now) else { return };
            let began = match at.checked_sub(now).filter(|wait| !wait.is_zero()) {
                // On schedule: up to a millisecond of timer delay must not be attributed to the
                // cluster.
                Some(wait) => {
                    tokio::time::sleep(wait).await;
                    shared.elapsed()
                }
                // Behind schedule: the wait for a free worker counts as latency.
                None => at,
            };
            if let Err(code) = self.once(number, began, &mut rng).await {
                shared.failed(began, code);
                // Back off, or immediate rejections would dominate the measurement.
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    }

    /// Runs one operation; the task's next operation waits for it.
    async fn once(
        &self,
        number: u64,
        began: Duration,
        rng: &mut fastrand::Rng,
    ) -> Result<(), zmesh::ErrorCode> {
        let shared = &self.shared;
        let plan = &self.shared.plan;
        let payload = shared.payload(began);
        let key = shared.key(rng.u64(0..plan.keys));
        let percent = rng.u8(0..100);
        match plan.scenario {
            Scenario::Request => {
                let reply = self.node.request_raw(&self.peer, ECHO, payload).await;
                reply.map_err(|error| error.code())?;
            }
            Scenario::Tick => return self.tick(payload).await,
            Scenario::Get => self.get(key).await?,
            Scenario::Mixed if percent < plan.reads => self.get(key).await?,
            Scenario::Mixed | Scenario::Set => {
                self.kv.set(key, payload).await.map_err(|error| error.code())?;
            }
            Scenario::Append => {
                let appended = self.topic.append(Record::new(payload)).await;
                appended.map_err(|error| error.code())?;
            }
            Scenario::Tail => {
                let appended = self.topic.append(Record::new(payload)).await;
                appended.map_err(|error| error.code())?;
                // The tailing reader records the latency.
                shared.sent.fetch_add(1, Ordering::Relaxed);
                return Ok(());
            }
            Scenario::Failover => {
                let set = self.kv.set(shared.key(number), payload).await;
                set.map_err(|error| error.code())?;
                shared.acknowledged.lock().push(number);
            }
        }
        shared.done(began);
        Ok(())
    }

    async fn get(&self, key: String) -> Result<(), zmesh::ErrorCode> {
        let found = if self.shared.plan.stale {
            self.kv.get_stale(&self.peer, key).await.map(drop)
        } else {
            self.kv.get(key).await.map(drop)
        };
        found.map_err(|error| error.code())
    }

    /// Sends a tick, limiting the number in flight.
    async fn tick(&self, payload: Bytes) -> Result<(), zmesh::ErrorCode> {
        let shared = &self.shared;
        while shared.in_flight() >= TICKS_MAX {
            if shared.stops.load(Ordering::Relaxed) {
                return Ok(());
            }
            tokio::task::yield_now().await;
        }
        self.node.tick_raw(&self.sink, SINK, payload).map_err(|error| error.code())?;
        shared.sent.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}
