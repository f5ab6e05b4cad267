//! Puts clients into each situation, and reports how they fare.

use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Child;
use tokio::runtime::Runtime;
use zmesh::Node;
use zmesh::keys::KeyPair;
use zmesh::kv::Kv;
use zmesh::publish::Subscription;
use zmesh_commands::kv::VALUE_BYTES_MAX;
use zmesh_testkit::processes::Processes;
use zmesh_testkit::waiting::{DEADLINE, until};
use zmesh_transport::keys::write_key_pair;

use super::connection::{Connection, Entry, Follower, Said, connect};
use super::{Client, Outcome, Situation};

const PORTS: [&str; 9] = [
    "--http",
    "127.0.0.1:0",
    "--redis",
    "127.0.0.1:0",
    "--tcp-kv",
    "127.0.0.1:0",
    "--zmq=127.0.0.1:0",
    "--nats=127.0.0.1:0",
    "--nats-payload-max=8MiB",
];

/// A cluster with a node that has ports and no replica.
struct World {
    members: Processes,
    /// The test's own client.
    node: Node,
    leader: usize,
    /// A member that is not the leader.
    follower: usize,
    /// The follower's address, with the ports of the node without a replica.
    edge: Entry,
    _edge: Child,
}

/// One client, until its first fault.
struct Cell {
    key: String,
    connection: Box<dyn Connection>,
    follower: Option<Follower>,
    outcome: Said<Outcome>,
}

/// Returns how each client fares, or what went wrong.
pub(super) fn run(situation: Situation, clients: &[Client]) -> Vec<Said<Outcome>> {
    let runtime = Runtime::new().unwrap();
    let _entered = runtime.enter();
    let column = match situation {
        Situation::KilledLeader => killed_leader,
        Situation::SilentLeader => silent_leader,
        Situation::RemovedMember => removed_member,
        Situation::NoQuorum => no_quorum,
        Situation::BehindHub => behind_hub,
        Situation::DialingPeer => dialing_peer,
        Situation::PausedNode => paused_node,
        Situation::KilledRelay => killed_relay,
        Situation::Drain => drain,
        Situation::LargestValue => largest_value,
        Situation::StopsReading => stops_reading,
        Situation::Denied => denied,
    };
    column(&runtime, clients).into_iter().map(|cell| cell.outcome).collect()
}

fn killed_leader(runtime: &Runtime, clients: &[Client]) -> Vec<Cell> {
    let mut world = runtime.block_on(World::start());
    let cells = following(runtime, clients, &world.edge);
    runtime.block_on(world.members.kill(world.leader));
    each(cells, |cell| cell.works("after"))
}

/// The ghost timeout of the clients is longer than their operations may take.
fn silent_leader(runtime: &Runtime, clients: &[Client]) -> Vec<Cell> {
    let world = runtime.block_on(World::start());
    let cells = following(runtime, clients, &world.edge);
    world.members.signal(world.leader, Signal::STOP);
    each(cells, |cell| cell.works("after"))
}

fn removed_member(runtime: &Runtime, clients: &[Client]) -> Vec<Cell> {
    let world = runtime.block_on(World::start());
    let ready = world.members.ready_line(world.follower).to_owned();
    let cells = following(runtime, clients, &Entry { ready, ..world.edge.clone() });
    let mut remove = zmesh_testkit::async_command(zmesh_testkit::binary());
    remove.args(["member", "remove", world.members.id(world.follower)]);
    let removed = runtime.block_on(remove.args(["--connect", &world.edge.member]).output());
    assert!(removed.as_ref().unwrap().status.success(), "{removed:?}");
    each(cells, |cell| cell.works("after"))
}

fn no_quorum(runtime: &Runtime, clients: &[Client]) -> Vec<Cell> {
    let mut world = runtime.block_on(World::start());
    let cells = each(connected(runtime, clients, &world.edge), |cell| cell.works("before"));
    let others: Vec<_> = (0..3).filter(|member| *member != world.follower).collect();
    others.iter().for_each(|member| runtime.block_on(world.members.kill(*member)));
    let cells = each(cells, |cell| {
        let causes = ["quorum", "leader", "majority"];
        cell.refuses(&causes, |connection, key| connection.get(key).map(drop))?;
        cell.refuses(&causes, |connection, key| connection.set(key, "before"))
    });
    others.iter().for_each(|member| runtime.block_on(world.members.spawn(*member)));
    runtime.block_on(async { Kv::new(&world.node).with_timeout(DEADLINE).state().await }).unwrap();
    each(cells, |cell| cell.works("after"))
}

fn behind_hub(runtime: &Runtime, clients: &[Client]) -> Vec<Cell> {
    let world = runtime.block_on(World::start());
    let far = Node::builder("far").uplink(world.members.address(world.leader)).start().unwrap();
    each(connected(runtime, clients, &world.edge), |cell| cell.reaches(runtime, &far))
}

fn dialing_peer(runtime: &Runtime, clients: &[Client]) -> Vec<Cell> {
    let (_child, entry) = runtime.block_on(node_without_replica(&[]));
    let peer = Node::builder("peer").connect(entry.member.as_str()).start().unwrap();
    each(connected(runtime, clients, &entry), |cell| cell.reaches(runtime, &peer))
}

fn paused_node(runtime: &Runtime, clients: &[Client]) -> Vec<Cell> {
    let (child, entry) = runtime.block_on(node_without_replica(&[]));
    let pid = Pid::from_raw(child.id().unwrap().try_into().unwrap()).unwrap();
    let peer = Node::builder("peer").connect(entry.member.as_str()).start().unwrap();
    let cells = each(connected(runtime, clients, &entry), |cell| cell.reaches(runtime, &peer));
    let subscription = runtime.block_on(async { peer.subscribe("once.*").await }).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    runtime.spawn(async move {
        tokio::time::sleep(Duration::from_secs(1)).await;
        kill_process(pid, Signal::CONT).unwrap();
    });
    publish_once(runtime, cells, subscription)
}

fn killed_relay(runtime: &Runtime, clients: &[Client]) -> Vec<Cell> {
    let mut world = runtime.block_on(World::start());
    let first = (world.follower + 1) % 3;
    let peer = Node::builder("peer").gossip(false).connect(world.members.address(first));
    let peer = peer.start().unwrap();
    let subscription = runtime.block_on(async { peer.subscribe("once.*").await }).unwrap();
    let cells = each(connected(runtime, clients, &world.edge), |cell| cell.reaches(runtime, &peer));
    peer.connect(world.members.address(world.leader).clone()).unwrap();
    let has_both = async || (peer.peers().len() == 2).then_some(());
    runtime.block_on(until("the second link", has_both));
    let cells = each(cells, |cell| cell.reaches(runtime, &peer));
    runtime.block_on(world.members.kill(first));
    publish_once(runtime, cells, subscription)
}

/// Each client publishes one message, which must arrive.
fn publish_once(runtime: &Runtime, cells: Vec<Cell>, mut subscription: Subscription) -> Vec<Cell> {
    let cells = each(cells, |cell| cell.connection.publish(&format!("once.{}", cell.key)));
    let mut arrived = Vec::new();
    let _some_are_lost = runtime.block_on(tokio::time::timeout(DEADLINE, async {
        while arrived.len() < cells.len() {
            arrived.push(subscription.next().await.unwrap().unwrap().subject().to_owned());
        }
    }));
    one_by_one(cells, |cell| {
        let has_arrived = arrived.contains(&format!("once.{}", cell.key));
        has_arrived.then_some(()).ok_or_else(|| "the publication was lost".to_owned())
    })
}

fn drain(runtime: &Runtime, clients: &[Client]) -> Vec<Cell> {
    let mut world = runtime.block_on(World::start());
    let cells = following(runtime, clients, &world.edge);
    let has_stopped = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            runtime.block_on(world.members.stop(world.leader));
            has_stopped.store(true, Ordering::SeqCst);
        });
        each(cells, |cell| {
            let rounds = (0..1_000).take_while(|_| !has_stopped.load(Ordering::SeqCst));
            rounds.chain([1_000]).try_for_each(|round| cell.works(&round.to_string()))
        })
    })
}

fn largest_value(runtime: &Runtime, clients: &[Client]) -> Vec<Cell> {
    let (_members, entry) = runtime.block_on(single_member());
    one_by_one(connected(runtime, clients, &entry), |cell| {
        cell.works(&"v".repeat(VALUE_BYTES_MAX))?;
        let causes = ["8 mib", "8388608", "8,388,608"];
        let value = "v".repeat(VALUE_BYTES_MAX + 1);
        names_cause(&causes, cell.connection.set(&cell.key, &value))
    })
}

fn stops_reading(runtime: &Runtime, clients: &[Client]) -> Vec<Cell> {
    let (_members, entry) = runtime.block_on(single_member());
    one_by_one(following(runtime, clients, &entry), |cell| {
        let key = cell.signal_key();
        let value = "v".repeat(VALUE_BYTES_MAX / 2);
        let mut follower = cell.follower.take().ok_or("no follower")?;
        (0..3).try_for_each(|_| cell.connection.signal(&key, &value))?;
        cell.works("meanwhile")?;
        (0..3).try_for_each(|_| follower())
    })
}

fn denied(runtime: &Runtime, clients: &[Client]) -> Vec<Cell> {
    let mut members = runtime.block_on(Processes::start_with_keys(1));
    let [secrets, key_file] =
        ["secrets", "unlisted.key"].map(|it| members.log(0).with_file_name(it));
    // Any text will do as a secret, and a key file has the right permissions.
    write_key_pair(&secrets, &KeyPair::generate().unwrap()).unwrap();
    std::fs::write(&secrets, "a-secret-that-no-client-has\n").unwrap();
    write_key_pair(&key_file, &KeyPair::generate().unwrap()).unwrap();
    let files = ["ZMESH_HTTP_TOKEN_FILE", "ZMESH_REDIS_PASSWORD_FILE", "ZMESH_NATS_TOKEN_FILE"];
    members.set_environment(0, files.map(|name| (name, secrets.clone().into())));
    members.set_environment(
        0,
        ["ZMESH_HTTP", "ZMESH_REDIS", "ZMESH_ZMQ", "ZMESH_NATS"]
            .map(|it| (it, "127.0.0.1:0".into())),
    );
    let node = runtime.block_on(async {
        members.stop(0).await;
        members.spawn(0).await;
        members.client("client", 0).await
    });
    let entry = Entry { key_file: Some(key_file), ..entry_of(&members, 0) };
    let cells = each(connected(runtime, clients, &entry), |cell| {
        cell.refuses(&["allow", "token", "noauth", "authorization"], |connection, key| {
            connection.set(key, "v")
        })
    });
    let state = runtime.block_on(async { Kv::new(&node).with_timeout(DEADLINE).state().await });
    assert_eq!(state.unwrap().keys, 0);
    cells
}

impl World {
    async fn start() -> Self {
        let members = Processes::start_with(3, &[&PORTS[..], &["--log-groups=1"]].concat()).await;
        let node = members.client("test", 0).await;
        Kv::new(&node).with_timeout(DEADLINE).state().await.unwrap();
        let leader = members.leader(&node, None).await;
        let follower = (leader + 1) % 3;
        let member = members.address(follower).to_string();
        let (child, edge) = node_without_replica(&["--peer", &member]).await;
        let edge = Entry { member, ..edge };
        let has_edge = || node.peers().iter().any(|peer| peer.node.as_str() == "edge");
        until("the edge has joined", async || has_edge().then_some(())).await;
        Self { members, node, leader, follower, edge, _edge: child }
    }
}

impl Cell {
    fn signal_key(&self) -> String {
        format!("{}-signal", self.key)
    }

    /// Writes and reads a value, and wakes the follower.
    fn works(&mut self, value: &str) -> Said<()> {
        self.connection.set(&self.key, value)?;
        let read = self.connection.get(&self.key)?;
        if read != value {
            return Err(format!("read {read:.50} after writing {value:.50}"));
        }
        let key = self.signal_key();
        let Some(follower) = &mut self.follower else { return Ok(()) };
        self.connection.signal(&key, value).and_then(|()| follower())
    }

    /// Publishes until a subscriber gets a message.
    fn reaches(&mut self, runtime: &Runtime, subscriber: &Node) -> Said<()> {
        let mut subscription =
            runtime.block_on(async { subscriber.subscribe(&self.key).await }).unwrap();
        // A publication is not kept for a subscription that the publisher has yet to learn of.
        let pause = Duration::from_millis(500);
        for _ in 0..DEADLINE.as_millis() / pause.as_millis() {
            self.connection.publish(&self.key)?;
            let next =
                runtime.block_on(async { tokio::time::timeout(pause, subscription.next()).await });
            if let Ok(Ok(Some(_))) = next {
                return Ok(());
            }
        }
        Err("no publication arrived".to_owned())
    }

    fn refuses(
        &mut self,
        causes: &[&str],
        operation: impl FnOnce(&mut dyn Connection, &str) -> Said<()>,
    ) -> Said<()> {
        self.outcome = Ok(Outcome::Refused);
        names_cause(causes, operation(&mut *self.connection, &self.key))
    }

    /// Runs a step, unless an earlier one has failed.
    fn step(mut self, step: impl Fn(&mut Self) -> Said<()>) -> Self {
        if self.outcome.is_ok()
            && let Err(fault) = step(&mut self)
        {
            self.outcome = Err(fault);
        }
        self
    }
}

/// Checks that an operation failed with an error that has one of these words.
fn names_cause(causes: &[&str], result: Said<()>) -> Said<()> {
    match result {
        Ok(()) => Err("the operation succeeded".to_owned()),
        Err(error) if causes.iter().any(|cause| error.to_lowercase().contains(cause)) => Ok(()),
        Err(error) => Err(format!("the error does not name the cause: {error}")),
    }
}

async fn node_without_replica(flags: &[&str]) -> (Child, Entry) {
    let mut command = zmesh_testkit::async_command(zmesh_testkit::binary());
    command.args(["serve", "--exit-with-parent", "--id", "edge"]).args(PORTS);
    command
        .args(["--bind", "tcp://127.0.0.1:0", "--transport", zmesh_testkit::transport()])
        .args(flags);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.kill_on_drop(true).spawn().unwrap();
    let mut entry = Entry { member: String::new(), key_file: None, ready: String::new() };
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut entry.ready).await.unwrap();
    entry.member = entry.port("address");
    (child, entry)
}

async fn single_member() -> (Processes, Entry) {
    let members = Processes::start_with(1, &PORTS).await;
    let entry = entry_of(&members, 0);
    (members, entry)
}

fn entry_of(members: &Processes, member: usize) -> Entry {
    let ready = members.ready_line(member).to_owned();
    Entry { member: members.address(member).to_string(), key_file: None, ready }
}

fn connected(runtime: &Runtime, clients: &[Client], entry: &Entry) -> Vec<Cell> {
    let cell = |client: &Client| Cell {
        key: format!("{client:?}"),
        connection: connect(*client, entry, runtime.handle()),
        follower: None,
        outcome: Ok(Outcome::Works),
    };
    clients.iter().map(cell).collect()
}

/// Connects clients, each with a follower that has received a signal.
fn following(runtime: &Runtime, clients: &[Client], entry: &Entry) -> Vec<Cell> {
    each(connected(runtime, clients, entry), |cell| {
        cell.follower = cell.connection.follow(&cell.signal_key())?;
        cell.works("before")
    })
}

/// Runs a step for all clients concurrently.
fn each(cells: Vec<Cell>, step: impl Fn(&mut Cell) -> Said<()> + Sync) -> Vec<Cell> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = cells.into_iter().map(|it| scope.spawn(|| it.step(&step))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

fn one_by_one(cells: Vec<Cell>, step: impl Fn(&mut Cell) -> Said<()>) -> Vec<Cell> {
    cells.into_iter().map(|cell| cell.step(&step)).collect()
}
