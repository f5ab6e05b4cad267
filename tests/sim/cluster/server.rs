//! A simulated computer: a disk, a clock, and a process. The process is a complete node with its
//! replicas, on a dedicated runtime.
//!
//! Each clock is virtual and runs at its own rate. Dropping the runtime kills the process, wherever
//! its tasks are suspended.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use zmesh::host::Host;
use zmesh::kv::{self, Kv};
use zmesh::replica::{Leadership, ReplicaSettings, StopCause, Stopped};
use zmesh::transport::memory::{Network, Station};
use zmesh::{Address, Node, NodeId, Peer};
use zmesh_base::{Time, Wall};
use zmesh_node::internals::*;
use zmesh_replica::{FEATURE_LEVEL, understand_only};
use zmesh_server::internals::*;
use zmesh_storage::wal::{Disk, Keep, MemoryDisk};
use zmesh_testkit::oracle::Oracle;
use zmesh_testkit::plan::Plan;
use zmesh_testkit::schema::{ECHO, NOTE};
use zmesh_testkit::trace::Trace;

use crate::cluster::clients::START_OF_2020;
use crate::cluster::slow_disk::{SlowDisk, Slowness};
use crate::cluster::wire::Wire;

const DATA_DIR: &str = "/data";
/// The shutdown timeout, as in `zmesh serve`.
const CLOSING_MAX: Duration = Duration::from_secs(5);

/// A runtime whose clock advances only in `run`.
pub(crate) struct VirtualRuntime {
    runtime: Runtime,
    start: tokio::time::Instant,
    /// The simulation time at which it was created.
    began: Time,
    rate: f64,
}

impl VirtualRuntime {
    pub(crate) fn new(now: Time, rate: f64) -> Self {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().expect("a runtime");
        let start = runtime.block_on(async { tokio::time::Instant::now() });
        Self { runtime, start, began: now, rate }
    }

    /// Runs all tasks up to simulation time `now`. After a pause the clock jumps, because no task
    /// ran in between.
    pub(crate) fn run(&self, now: Time) {
        let goal = self.start + now.saturating_since(self.began).mul_f64(self.rate);
        self.runtime.block_on(async {
            let behind = goal.saturating_duration_since(tokio::time::Instant::now());
            if behind > Duration::from_millis(5) {
                tokio::time::advance(behind - Duration::from_millis(1)).await;
            }
            tokio::time::sleep_until(goal).await;
        });
    }

    pub(crate) fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let _inside = self.runtime.enter();
        work()
    }

    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.runtime.spawn(future)
    }
}

/// One incarnation of a process. Field order matters: the runtime is dropped first, so that
/// dropping the handles sends no messages.
pub(crate) struct Process {
    virtual_runtime: VirtualRuntime,
    node: Node,
    host: Host,
    wall: Wall,
    /// The graceful shutdown task, if a shutdown was requested.
    stopping: Option<JoinHandle<()>>,
    pub(crate) station: Station,
    stopped: Arc<Mutex<Option<(&'static str, Stopped)>>>,
    pub(crate) leaderships: Vec<(&'static str, watch::Receiver<Leadership>)>,
}

impl Process {
    /// Whether a graceful shutdown is in progress, which removes the `unsynced` marker file.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.is_some()
    }
}

/// How a process exited.
pub(crate) enum End {
    Graceful,
    Unexpected(&'static str, Stopped),
}

pub(crate) struct Computer {
    pub(crate) id: NodeId,
    pub(crate) address: Address,
    pub(crate) disk: MemoryDisk,
    /// An earlier copy of all files.
    pub(crate) copy: Option<MemoryDisk>,
    pub(crate) slowness: Arc<Slowness>,
    pub(crate) process: Option<Process>,
    /// Whether it joins as a new member when its data directory is empty.
    pub(crate) joins: bool,
    /// Whether its files were tampered with, or must no longer be used.
    pub(crate) needs_repair: bool,
    /// Whether its files belong to a cluster that has been replaced.
    pub(crate) is_superseded: bool,
    pub(crate) data_dir: PathBuf,
    /// The feature level that its build supports, and the time from which a restart upgrades it.
    pub(crate) level: u32,
    pub(crate) upgraded_from: Time,
    pub(crate) frozen_until: Time,
    pub(crate) restart_at: Option<Time>,
    /// The sum of all jumps of its wall clock, in milliseconds.
    pub(crate) clock_offset_ms: i64,
    /// The largest value that this sum has had.
    pub(crate) clock_peak_ms: i64,
    rate: f64,
}

/// The state shared by all computers.
pub(crate) struct Site {
    pub(crate) plan: Plan,
    pub(crate) log_groups: u16,
    pub(crate) network: Network,
    pub(crate) members: Vec<NodeId>,
    pub(crate) addresses: Vec<Address>,
    pub(crate) trace: Trace,
    pub(crate) oracle: Oracle,
}

/// Registers the request and tick handlers. The oracle checks for duplicates and reordering.
fn register_handlers(node: &Node, oracle: &Oracle) {
    let of_requests = oracle.clone();
    let of_ticks = oracle.clone();
    let request_receiver = node.id().clone();
    let tick_receiver = node.id().clone();
    let echo = move |from: Peer, number: u64| {
        of_requests.received(ECHO, from.id(), &request_receiver, number);
        async move { Ok::<_, zmesh::HandlerError>(number) }
    };
    let note = move |from: Peer, number: u64| {
        of_ticks.received(NOTE, from.id(), &tick_receiver, number);
        std::future::ready(())
    };
    node.on_request(ECHO, echo).expect("one handler");
    node.on_tick(NOTE, note).expect("one handler");
}

impl Computer {
    pub(crate) fn new(number: usize, joins: bool, rate: f64) -> Self {
        Self {
            id: NodeId::new(&format!("n{}", number + 1)).expect("a name"),
            address: Address::tcp("memory", 7_001 + u16::try_from(number).expect("few")),
            disk: MemoryDisk::new(),
            copy: None,
            slowness: Arc::default(),
            process: None,
            joins,
            needs_repair: false,
            is_superseded: false,
            data_dir: PathBuf::from(DATA_DIR),
            level: FEATURE_LEVEL,
            upgraded_from: Time::ZERO,
            frozen_until: Time::ZERO,
            restart_at: None,
            clock_offset_ms: 0,
            clock_peak_ms: 0,
            rate,
        }
    }

    pub(crate) fn start(&mut self, now: Time, site: &Site, rng: &mut fastrand::Rng) {
        if now >= self.upgraded_from {
            self.level = FEATURE_LEVEL;
        }
        let virtual_runtime = VirtualRuntime::new(now, self.rate);
        let others = site.addresses.iter().filter(|other| **other != self.address);
        let wire = wire(site, self.id.as_str(), rng);
        let station = wire.inner.station();
        let stopped = Arc::new(Mutex::new(None));
        // The wall clock keeps running while the process is down.
        let uptime = now.since_start().mul_f64(self.rate);
        let wall = virtual_runtime.enter(|| Wall::set_by_hand(START_OF_2020 + uptime));
        wall.jump(self.clock_offset_ms);
        let (node, host) = virtual_runtime.enter(|| {
            let mut builder = Node::builder(self.id.as_str())
                .heartbeat(site.plan.heartbeat)
                .bind(self.address.clone())
                .seed(rng.u64(..))
                .wall(wall.clone())
                .transport(wire);
            for other in others {
                builder = builder.connect(other.clone());
            }
            let node = builder.start().expect("the address is free");
            register_handlers(&node, &site.oracle);
            let host = self.host(&node, site);
            (node, host)
        });
        if let Ok(host) = &host {
            let host = host.clone();
            let flag = Arc::clone(&stopped);
            virtual_runtime.spawn(async move { *flag.lock() = Some(host.stopped().await) });
        }
        site.trace.line(format_args!("{} starts with level {}", self.id, self.level));
        match host {
            Ok(host) => {
                let leaderships = host.replicas().map(|(name, of)| (name, of.leadership()));
                let leaderships = leaderships.collect();
                let stopping = None;
                self.process = Some(Process {
                    virtual_runtime,
                    node,
                    host,
                    wall,
                    stopping,
                    station,
                    stopped,
                    leaderships,
                });
            }
            // Like a process that exits immediately and is restarted by its supervisor.
            Err(error) => {
                site.trace.line(format_args!("{} failed to start: {error}", self.id));
                drop((virtual_runtime, node));
                self.restart_at = Some(now + Duration::from_millis(200));
            }
        }
    }

    fn host(&self, node: &Node, site: &Site) -> Result<Host, zmesh::host::HostError> {
        let settings = ReplicaSettings {
            join: self.joins,
            sync: site.plan.sync,
            wal: site.plan.wal,
            options: site.plan.options.clone(),
            ..ReplicaSettings::new(&self.data_dir, site.members.clone())
        };
        let slowness = Arc::clone(&self.slowness);
        let inner = self.disk.clone();
        let mutant = site.plan.mutant;
        let disk: Arc<dyn Disk> = Arc::new(SlowDisk { inner, slowness, mutant });
        Host::start_on(disk, node, &settings, site.log_groups)
    }

    /// Advances the process to `now`. Returns how it exited, if it did.
    pub(crate) fn step(&mut self, now: Time) -> Option<End> {
        if now < self.frozen_until {
            return None;
        }
        let process = self.process.as_ref()?;
        understand_only(self.level);
        process.virtual_runtime.run(now);
        understand_only(FEATURE_LEVEL);
        self.frozen_until = now + self.slowness.take();
        if let Some(stopping) = &process.stopping {
            return stopping.is_finished().then_some(End::Graceful);
        }
        if process.node.is_stopped() {
            let reason = "the node driver exited".to_owned();
            return Some(End::Unexpected("node", Stopped { cause: StopCause::Failed, reason }));
        }
        process.stopped.lock().take().map(|(service, stopped)| End::Unexpected(service, stopped))
    }

    /// Runs `work` against the local store, as an operator would. Returns `None` if the process is
    /// down.
    pub(crate) fn operate<F: Future<Output: Send> + Send + 'static>(
        &self,
        work: impl FnOnce(Node, Kv) -> F,
    ) -> Option<JoinHandle<F::Output>> {
        let process = self.process.as_ref()?;
        let (_, replica) = process.host.replicas().find(|(service, _)| *service == kv::SERVICE)?;
        let kv = process.virtual_runtime.enter(|| Kv::local(&process.node, replica));
        Some(process.virtual_runtime.spawn(work(process.node.clone(), kv)))
    }

    /// Steps the wall clock.
    pub(crate) fn jump_clock(&mut self, by_ms: i64) {
        self.clock_offset_ms += by_ms;
        self.clock_peak_ms = self.clock_peak_ms.max(self.clock_offset_ms);
        self.process.iter().for_each(|process| process.wall.jump(by_ms));
    }

    /// Requests a graceful shutdown.
    pub(crate) fn stop(&mut self) {
        if let Some(process) = self.process.as_mut().filter(|process| process.stopping.is_none()) {
            let host = process.host.clone();
            let node = process.node.clone();
            process.stopping = Some(process.virtual_runtime.spawn(async move {
                drop(tokio::time::timeout(CLOSING_MAX, host.close()).await);
                node.stop().await;
            }));
        }
    }

    /// Whether the replica has the marker file which records that it does not sync every write.
    pub(crate) fn has_unsynced_marker(&self, service: &str) -> bool {
        self.disk.contents(&self.data_dir.join(service).join("unsynced")).is_some()
    }

    /// Kills the process. Its writes are kept.
    pub(crate) fn kill(&mut self) {
        self.process = None;
    }

    /// Simulates a power failure.
    pub(crate) fn cut_power(&mut self, rng: &mut fastrand::Rng, keep: Keep) {
        self.kill();
        self.disk.heal();
        self.disk.crash(rng, keep);
    }
}

/// Creates the transport of a node.
pub(crate) fn wire(site: &Site, name: &str, rng: &mut fastrand::Rng) -> Wire {
    Wire {
        inner: site.network.transport(zmesh_transport::transport::Options::default()),
        name: name.to_owned(),
        trace: site.trace.clone(),
        rng: rng.fork(),
        duplicate_rate: site.plan.duplicate_rate,
        reorder_rate: site.plan.reorder_rate,
        ready: VecDeque::new(),
        held: None,
    }
}
