//! The simulated world: three members with disks, four clients, the network and faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::json;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use zmesh::document::Documents;
use zmesh::host::Host;
use zmesh::kv::Kv;
use zmesh::replica::{self, ReplicaSettings, Role};
use zmesh::transport::memory::{Faults, Network};
use zmesh::{Address, Heartbeat, Node, NodeId};
use zmesh_base::{Time, Wall};
use zmesh_node::internals::*;
use zmesh_server::internals::*;
use zmesh_storage::consensus;
use zmesh_storage::wal::{self, Keep, MemoryDisk};
use zmesh_transport::internals::*;

use crate::document::editor::{DOCUMENT, Editor, mirror};
use crate::document::foreign;
use crate::document::journal::Journal;

const MEMBERS: u16 = 3;
const CLIENTS: usize = 4;
/// The duration of the fault phase, and the time limit for each step after it.
const FAULTS_FOR: Duration = ms(4_000);
const RECOVERY_TIMEOUT: Duration = ms(30_000);
const HEARTBEAT: Heartbeat = Heartbeat {
    ping_interval: ms(100),
    health_check_interval: ms(100),
    ghost_timeout: ms(800),
    handshake_timeout: ms(1_000),
};

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A runtime whose clock advances only in `run`.
struct VirtualRuntime {
    runtime: Runtime,
    start: tokio::time::Instant,
    began: Time,
}

impl VirtualRuntime {
    fn new(now: Time) -> Self {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().unwrap();
        let start = runtime.block_on(async { tokio::time::Instant::now() });
        Self { runtime, start, began: now }
    }

    fn run(&self, now: Time) {
        let goal = self.start + now.saturating_since(self.began);
        self.runtime.block_on(async { tokio::time::sleep_until(goal).await });
    }
}

struct Member {
    id: NodeId,
    address: Address,
    disk: MemoryDisk,
    /// The runtime is dropped first, which kills the process wherever its tasks are suspended.
    process: Option<(VirtualRuntime, Host, Node)>,
    restart_at: Time,
}

pub(crate) struct World {
    rng: fastrand::Rng,
    now: Time,
    network: Network,
    members: Vec<Member>,
    clients: VirtualRuntime,
    nodes: Vec<Node>,
    journal: Journal,
    forgets_condition: bool,
}

impl World {
    pub(crate) fn new(seed: u64, journal: Journal, forgets_condition: bool) -> Self {
        // The library also uses the thread-local generator.
        fastrand::seed(seed);
        let mut rng = fastrand::Rng::with_seed(seed);
        let network = Network::by_hand(rng.u64(..));
        let members = (1..=MEMBERS).map(|number| Member {
            id: NodeId::new(&format!("n{number}")).unwrap(),
            address: Address::tcp("memory", 7_000 + number),
            disk: MemoryDisk::new(),
            process: None,
            restart_at: Time::ZERO,
        });
        let members: Vec<_> = members.collect();
        let clients = VirtualRuntime::new(Time::ZERO);
        let inside = clients.runtime.enter();
        let client = |number| node(&format!("c{number}"), None, &members, &network, &mut rng);
        let nodes = (0..CLIENTS).map(client).collect();
        drop(inside);
        let now = Time::ZERO;
        Self { rng, now, network, members, clients, nodes, journal, forgets_condition }
    }

    /// Simulates the next millisecond.
    fn step(&mut self) -> Result<(), String> {
        self.now = self.now + ms(1);
        self.network.advance(self.now);
        for number in 0..self.members.len() {
            if self.members[number].process.is_none() && self.members[number].restart_at <= self.now
            {
                self.start(number);
            }
            if let Some((virtual_runtime, ..)) = &self.members[number].process {
                virtual_runtime.run(self.now);
            }
        }
        self.clients.run(self.now);
        self.journal.failure().map_or(Ok(()), Err)
    }

    fn start(&mut self, number: usize) {
        let virtual_runtime = VirtualRuntime::new(self.now);
        let inside = virtual_runtime.runtime.enter();
        let member = &self.members[number];
        let id = member.id.as_str().to_owned();
        let at = Some(member.address.clone());
        let node = node(&id, at, &self.members, &self.network, &mut self.rng);
        let settings = ReplicaSettings {
            wal: wal::Options {
                segment_bytes: 64 << 10,
                reserve_bytes: 0,
                ..wal::Options::default()
            },
            options: replica::Options {
                consensus: consensus::Options {
                    tick_interval: ms(10),
                    heartbeat_interval: ms(30),
                    election_timeout_min: ms(150),
                    election_timeout_max: ms(300),
                    ..consensus::Options::default()
                },
                snapshot_entries: 200,
                repair_interval: ms(100),
                ..replica::Options::default()
            },
            ..ReplicaSettings::new("/data", self.members.iter().map(|it| it.id.clone()).collect())
        };
        let host = Host::start_on(Arc::new(member.disk.clone()), &node, &settings, 0).unwrap();
        drop(inside);
        self.members[number].process = Some((virtual_runtime, host, node));
    }

    /// Kills the store's leader or cuts its power, which forces an election.
    fn kill_host(&mut self) {
        let leads = |member: &Member| {
            let (_, host, _) = member.process.as_ref()?;
            let leadership = host.store().leadership();
            let leadership = leadership.borrow();
            (leadership.role == Some(Role::Leader)).then_some(leadership.term)
        };
        let leaders = self.members.iter().enumerate();
        let leader = leaders.filter_map(|(number, member)| Some((leads(member)?, number))).max();
        let Some((term, number)) = leader else { return };
        let member = &mut self.members[number];
        self.journal.line(format_args!("{:?}: {} is killed in term {term}", self.now, member.id));
        self.journal.record_kill();
        member.process = None;
        let keep = if self.rng.bool() { Keep::All } else { Keep::Torn };
        member.disk.crash(&mut self.rng, keep);
        member.restart_at = self.now + ms(self.rng.u64(100..1_500));
    }

    fn inject_faults(&mut self) {
        let loss = if self.rng.bool() { self.rng.f64() * 0.1 } else { 0.0 };
        let delay_max = ms(self.rng.u64(0..20));
        self.network.set_faults(Faults { delay_min: ms(0), delay_max, loss });
        if self.rng.u8(..3) > 0 {
            self.kill_host();
        }
    }

    /// Advances time until a client task finishes.
    fn finish<T>(&mut self, task: JoinHandle<T>, what: &str) -> Result<T, String> {
        let end = self.now + RECOVERY_TIMEOUT;
        while !task.is_finished() {
            if self.now >= end {
                return Err(format!("timed out after {RECOVERY_TIMEOUT:?}: {what}"));
            }
            self.step()?;
        }
        self.clients.runtime.block_on(task).map_err(|error| format!("{what}: {error}"))
    }

    pub(crate) fn run(mut self) -> Result<(), String> {
        // Enter the runtime, so that the clients use its clock.
        let inside = self.clients.runtime.enter();
        let all: Vec<_> = self.nodes.iter().map(Documents::new).collect();
        let kv = Kv::new(&self.nodes[0]).with_timeout(ms(400));
        drop(inside);
        let first = all[0].clone().with_timeout(RECOVERY_TIMEOUT);
        let begin = self.clients.runtime.spawn(async move {
            first.open(DOCUMENT).await?.set(&json!({ "title": "", "items": [] })).await
        });
        self.finish(begin, "the document is created")?.map_err(|error| error.to_string())?;

        let stop = Arc::<AtomicBool>::default();
        let mut editors = Vec::new();
        for (number, documents) in all.iter().enumerate() {
            let editor = Editor {
                name: format!("e{number}"),
                documents: documents.clone().with_timeout(ms(400)),
                journal: self.journal.clone(),
                rng: self.rng.fork(),
                stop: Arc::clone(&stop),
            };
            editors.push(self.clients.runtime.spawn(editor.edit()));
        }
        let foreign =
            foreign::edit(kv, self.journal.clone(), Arc::clone(&stop), self.forgets_condition);
        editors.push(self.clients.runtime.spawn(foreign));
        let healed = Arc::<AtomicBool>::default();
        let held = all[1].clone().with_timeout(RECOVERY_TIMEOUT);
        let is_healed = Arc::clone(&healed);
        let mirror = self.clients.runtime.spawn(async move {
            let document = held.open(DOCUMENT).await.map_err(|error| error.to_string())?;
            mirror(document, is_healed).await
        });

        let end = self.now + FAULTS_FOR;
        let mut next = self.now;
        while self.now < end {
            if self.now >= next {
                self.inject_faults();
                next = self.now + ms(self.rng.u64(100..900));
            }
            self.step()?;
        }
        self.network.set_faults(Faults::default());
        stop.store(true, Ordering::Relaxed);
        for editor in editors {
            self.finish(editor, "an editor exits")?;
        }
        healed.store(true, Ordering::Relaxed);
        let mirrored = self.finish(mirror, "a reader has all patches")??;

        for documents in all {
            let documents = documents.with_timeout(RECOVERY_TIMEOUT);
            let view =
                self.clients.runtime.spawn(async move { documents.open(DOCUMENT).await?.view() });
            let view =
                self.finish(view, "the document is read")?.map_err(|error| error.to_string())?;
            self.journal.check(&view.value)?;
            if *view.value != mirrored {
                return Err(format!("{} differs from the mirror {mirrored}", view.value));
            }
        }
        Ok(())
    }
}

fn node(
    name: &str,
    at: Option<Address>,
    members: &[Member],
    network: &Network,
    rng: &mut fastrand::Rng,
) -> Node {
    let others = members.iter().map(|member| &member.address).filter(|it| at.as_ref() != Some(it));
    let builder = others.fold(Node::builder(name), |node, other| node.connect(other.clone()));
    let builder = if let Some(at) = at { builder.bind(at) } else { builder };
    let transport = network.transport(zmesh_transport::transport::Options::default());
    let wall = Wall::set_by_hand(Duration::from_secs(1_577_836_800));
    builder.heartbeat(HEARTBEAT).seed(rng.u64(..)).wall(wall).transport(transport).start().unwrap()
}
