//! The simulated clients. Each is a separate node, and all share one runtime.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinHandle;
use zmesh::Node;
use zmesh::replica::{AckLevel, SyncMode};
use zmesh::transport::memory::Station;
use zmesh_base::{Time, Wall};
use zmesh_node::internals::*;
use zmesh_testkit::schema::CLIENTS;
use zmesh_testkit::workload::Workload;

use crate::cluster::bank::Bank;
use crate::cluster::server::{Site, VirtualRuntime, wire};

/// The initial time of all wall clocks, since the Unix epoch.
pub(crate) const START_OF_2020: Duration = Duration::from_secs(1_577_836_800);

/// All clients, on one runtime.
pub(crate) struct Clients {
    virtual_runtime: VirtualRuntime,
    pub(crate) nodes: Vec<Node>,
    pub(crate) stations: Vec<Station>,
    /// The wall clock of each client, which timestamps the records it appends.
    pub(crate) walls: Vec<Wall>,
    /// Writers exit when `stop` is set. Readers run until the simulation ends.
    writers: Vec<JoinHandle<()>>,
    readers: Vec<JoinHandle<()>>,
    stop: Arc<AtomicBool>,
}

impl Clients {
    /// Starts the workload of the bank, if there is one, or else the general one.
    pub(crate) fn new(
        now: Time,
        site: &Site,
        bank: Option<&Bank>,
        rng: &mut fastrand::Rng,
    ) -> Self {
        let virtual_runtime = VirtualRuntime::new(now, 1.0);
        let wires: Vec<_> =
            (0..CLIENTS).map(|number| wire(site, &format!("c{number}"), rng)).collect();
        let stations = wires.iter().map(|wire| wire.inner.station()).collect();
        let (walls, nodes) = virtual_runtime.enter(|| {
            let walls: Vec<Wall> = wires.iter().map(|_| Wall::set_by_hand(START_OF_2020)).collect();
            let nodes = wires.into_iter().zip(&walls);
            let nodes = nodes.map(|(wire, wall)| node(site, wire, wall.clone(), rng.u64(..)));
            let nodes: Vec<Node> = nodes.collect();
            (walls, nodes)
        });
        let stop = Arc::<AtomicBool>::default();
        let values = Arc::new(AtomicU64::new(1));
        let mut clients = Self {
            virtual_runtime,
            nodes,
            stations,
            walls,
            writers: vec![],
            readers: vec![],
            stop,
        };
        for client in 0..CLIENTS {
            let workload = Workload {
                client,
                node: clients.nodes[client].clone(),
                oracle: site.oracle.clone(),
                rng: rng.fork(),
                stop: Arc::clone(&clients.stop),
                mutant: site.plan.mutant,
                level: match site.plan.sync {
                    SyncMode::Always => AckLevel::Quorum,
                    SyncMode::Interval(_) | SyncMode::Never => AckLevel::QuorumUnsynced,
                },
                echo_servers: site.members.iter().map(ToString::to_string).collect(),
                values: Arc::clone(&values),
                timeout: Duration::ZERO,
                timeout_min: Duration::ZERO,
            };
            let (writers, readers) = match bank {
                Some(bank) => bank.tasks(&workload.node, &workload.stop, rng),
                None => workload.tasks(rng),
            };
            clients
                .writers
                .extend(writers.into_iter().map(|task| clients.virtual_runtime.spawn(task)));
            clients
                .readers
                .extend(readers.into_iter().map(|task| clients.virtual_runtime.spawn(task)));
        }
        clients
    }

    pub(crate) fn run(&self, now: Time) {
        self.virtual_runtime.run(now);
    }

    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.virtual_runtime.spawn(future)
    }

    /// Stops the writers from starting new operations.
    pub(crate) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    pub(crate) fn are_done(&self) -> bool {
        self.writers.is_empty()
    }

    /// Whether a writer has panicked or a reader has exited.
    pub(crate) fn is_broken(&mut self) -> bool {
        let mut panicked = false;
        self.writers.retain_mut(|task| {
            panicked |= task.is_finished() && has_panicked(task);
            !task.is_finished()
        });
        panicked || self.readers.iter().any(JoinHandle::is_finished)
    }
}

fn has_panicked(task: &mut JoinHandle<()>) -> bool {
    let waker = std::task::Waker::noop();
    let ended = std::pin::Pin::new(task).poll(&mut std::task::Context::from_waker(waker));
    matches!(ended, std::task::Poll::Ready(Err(_)))
}

/// Starts a node that connects to all computers.
pub(crate) fn node(site: &Site, wire: crate::cluster::wire::Wire, wall: Wall, seed: u64) -> Node {
    let mut builder = Node::builder(wire.name.clone()).heartbeat(site.plan.heartbeat);
    for address in &site.addresses {
        builder = builder.connect(address.clone());
    }
    builder.seed(seed).wall(wall).transport(wire).start().expect("a client")
}
