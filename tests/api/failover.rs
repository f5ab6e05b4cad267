//! Clients of the store and the log when a replica goes silent, is removed or runs on their own
//! node, and when their node stops.
//!
//! The nodes run on a paused clock and the memory transport, so durations are exact.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use zmesh::document::Documents;
use zmesh::dump::{Export, Import, Reader};
use zmesh::host::Host;
use zmesh::kv::{self, KeyRange, Kv};
use zmesh::log::{Log, Record, Start};
use zmesh::mirror::{Mirror, What};
use zmesh::replica::{Admin, ReplicaSettings};
use zmesh::transport::memory::{Network, Station};
use zmesh::{Address, Effect, ErrorCode, Node, NodeId};
use zmesh_base::Wall;
use zmesh_client::internals::*;
use zmesh_client::replica::until_caller_leaves;
use zmesh_node::internals::*;
use zmesh_server::internals::*;
use zmesh_storage::wal::MemoryDisk;
use zmesh_testkit::waiting::{DEADLINE, until};
use zmesh_transport::transport::Options;

/// What a client may need beyond the election.
const MARGIN: Duration = Duration::from_millis(100);
/// Less than a long poll, and than the time after which a cut link is closed.
const SOON: Duration = Duration::from_millis(2_500);

/// A cluster, and other nodes, whose links can be cut. The members are the first nodes.
struct World {
    network: Network,
    /// Follows the paused clock. The system clock drifts from that between two measurements, so a
    /// new leader would find its own clock outvoted, and transfer leadership.
    wall: Wall,
    nodes: Vec<(Node, Station)>,
    hosts: Vec<Host>,
}

impl World {
    async fn new(members: usize) -> Self {
        let wall = Wall::set_by_hand(Duration::from_millis(Wall::system().unix_ms()));
        let mut world =
            Self { network: Network::new(1), wall, nodes: Vec::new(), hosts: Vec::new() };
        let ids: Vec<NodeId> = (0..members).map(|at| format!("n{at}").parse().unwrap()).collect();
        let mut settings = ReplicaSettings::new("/data", ids);
        settings.wal.segment_bytes = 1 << 20;
        settings.wal.reserve_bytes = 0;
        for number in 0..members {
            let node = world.add(0..number);
            let host = Host::start_on(Arc::new(MemoryDisk::new()), &node, &settings, 1);
            world.hosts.push(host.unwrap());
        }
        for (_, replica) in world.hosts.iter().flat_map(Host::replicas) {
            replica.ready(DEADLINE).await.unwrap();
        }
        world
    }

    /// Starts a node that is linked to `peers` only.
    fn add(&mut self, peers: impl IntoIterator<Item = usize>) -> Node {
        let address = |number| Address::tcp("memory", 7_000 + u16::try_from(number).unwrap());
        let number = self.nodes.len();
        let transport = self.network.transport(Options::default());
        let station = transport.station();
        let builder = Node::builder(format!("n{number}")).gossip(false).bind(address(number));
        let builder = peers.into_iter().fold(builder, |it, peer| it.connect(address(peer)));
        let node = builder.wall(self.wall.clone()).transport(transport).start().unwrap();
        self.nodes.push((node.clone(), station));
        node
    }

    /// The leader of the store, and a follower.
    fn roles(&self) -> (usize, usize) {
        let leader = self.hosts[0].store().leadership().borrow().leader.clone().unwrap();
        let leader = self.nodes.iter().position(|(node, _)| *node.id() == leader).unwrap();
        (leader, (leader + 1) % self.hosts.len())
    }

    fn local(&self, member: usize) -> Kv {
        Kv::local(&self.nodes[member].0, self.hosts[member].store())
    }

    fn cut(&self, one: usize, other: usize) {
        self.network.partition(self.nodes[one].1, self.nodes[other].1);
    }

    fn isolate(&self, number: usize) {
        let others = (0..self.nodes.len()).filter(|other| *other != number);
        others.for_each(|other| self.cut(number, other));
    }
}

/// Starts a read and an increment, and returns a future of the time when both have succeeded.
fn read_and_add(kv: &Kv) -> impl Future<Output = Instant> + use<> {
    let kv = kv.clone();
    let task = tokio::spawn(async move {
        let (read, added) =
            tokio::join!(async { kv.get("k").await }, async { kv.add("k", 1).await });
        assert!(read.is_ok() && added.is_ok(), "{read:?}, {added:?}");
        Instant::now()
    });
    async { task.await.unwrap() }
}

#[tokio::test(start_paused = true)]
async fn every_client_resumes_as_soon_as_a_silent_leader_is_replaced() {
    let mut world = World::new(3).await;
    let (leader, follower) = world.roles();
    let idle = world.add(0..3);
    let clients = [
        Kv::new(&world.add(0..3)),
        Kv::new(&world.add([follower])),
        Kv::new(&world.nodes[follower].0),
        world.local(follower),
    ];
    for kv in &clients {
        read_and_add(kv).await;
    }
    world.isolate(leader);
    let pending: Vec<_> = clients.iter().map(read_and_add).collect();
    let old = world.nodes[leader].0.id();
    let mut leadership = world.hosts[follower].store().leadership();
    leadership.wait_for(|it| it.leader.as_ref().is_some_and(|new| new != old)).await.unwrap();
    let elected = Instant::now();
    for (number, done) in pending.into_iter().enumerate() {
        let late = done.await.saturating_duration_since(elected);
        assert!(late < MARGIN, "client {number} resumed {late:?} after the election");
    }
    let began = Instant::now();
    assert!(read_and_add(&Kv::new(&idle)).await - began < MARGIN, "the old claim is ignored");
    assert_eq!(clients[0].get("k").await.unwrap().unwrap().value, "9", "each applied once");
}

#[tokio::test(start_paused = true)]
async fn admin_leaves_a_silent_leader() {
    let mut world = World::new(3).await;
    let (leader, _) = world.roles();
    let admin = Admin::new(&world.add(0..3), kv::SERVICE);
    admin.members(DEADLINE).await.unwrap();
    world.isolate(leader);
    let roster = timeout(SOON, admin.members(DEADLINE)).await.unwrap().unwrap();
    assert_ne!(roster.node, *world.nodes[leader].0.id());
}

#[tokio::test(start_paused = true)]
async fn tail_does_not_wait_for_a_silent_replica() {
    for silent in 0..3 {
        let mut world = World::new(3).await;
        let topic = Log::new(&world.add(0..3)).with_timeout(Duration::MAX).topic("orders");
        topic.append(Record::new("tea")).await.unwrap();
        let mut tail = topic.tail(Start::First);
        tail.next().await.unwrap();
        world.isolate(silent);
        topic.append(Record::new("milk")).await.unwrap();
        assert_eq!(timeout(SOON, tail.next()).await.unwrap().unwrap().offset, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn tail_reads_elsewhere_what_its_local_replica_lacks() {
    let world = World::new(3).await;
    let log = |at: usize| Host::clients(Some(&world.hosts[at]), &world.nodes[at].0).1;
    let leader = world.hosts[0].log()[0].ready(DEADLINE).await.unwrap();
    let leader = world.nodes.iter().position(|(node, _)| *node.id() == leader).unwrap();
    let follower = (leader + 1) % 3;
    world.cut(leader, follower);
    let topic = log(leader).topic("t");
    let mut tail = log(follower).topic("t").tail(Start::First);
    for offset in 0..2 {
        topic.append(Record::new("tea")).await.unwrap();
        assert_eq!(timeout(SOON, tail.next()).await.unwrap().unwrap().offset, offset);
    }
}

#[tokio::test(start_paused = true)]
async fn node_that_is_cut_from_the_leader_only_is_served_through_other_members() {
    let mut world = World::new(3).await;
    let (leader, follower) = world.roles();
    let clients =
        [Kv::new(&world.add(0..3)), world.local(follower), Kv::new(&world.add([follower]))];
    for kv in &clients {
        read_and_add(kv).await;
    }
    world.cut(leader, 3);
    world.cut(leader, follower);
    // The first detour takes a random time: up to an election timeout, then probes and backoff.
    for limit in [SOON, MARGIN, MARGIN, MARGIN, MARGIN] {
        let began = Instant::now();
        for done in clients.iter().map(read_and_add).collect::<Vec<_>>() {
            let took = done.await - began;
            assert!(took < limit, "{took:?}");
        }
        sleep(SOON).await;
    }
}

#[tokio::test(start_paused = true)]
async fn watch_leaves_a_replica_that_stops_advancing() {
    for fault in ["removed", "cut from the leader", "silent"] {
        let mut world = World::new(3).await;
        let (leader, follower) = world.roles();
        let client = world.add(0..3);
        let watcher = if fault == "silent" { Kv::new(&client) } else { world.local(follower) };
        let mut watch = watcher.watch(KeyRange::all()).await.unwrap();
        timeout(MARGIN, watch.next()).await.unwrap_err();
        match fault {
            "removed" => {
                let admin = Admin::new(&client, kv::SERVICE);
                admin.remove(world.nodes[follower].0.id(), DEADLINE).await.unwrap();
            }
            "silent" => world.isolate(leader),
            _ => world.cut(leader, follower),
        }
        sleep(MARGIN).await;
        world.local(follower).set("k", "v").await.unwrap();
        let event = timeout(SOON, watch.next()).await.expect(fault).unwrap();
        assert_eq!(event.key, "k");
    }
}

#[tokio::test(start_paused = true)]
async fn watch_fails_while_no_replica_has_a_leader_and_then_resumes() {
    let world = World::new(3).await;
    let (leader, follower) = world.roles();
    let mut watch = world.local(follower).watch(KeyRange::all()).await.unwrap();
    world.isolate(follower);
    world.local(leader).set("k", "v").await.unwrap();
    let error = timeout(DEADLINE, watch.next()).await.unwrap().unwrap_err();
    assert!(error.is_retryable(), "{error}");
    world.network.heal();
    assert_eq!(watch.next().await.unwrap().key, "k");
}

#[tokio::test(start_paused = true)]
async fn command_is_not_retried_after_its_caller_has_left() {
    let mut world = World::new(1).await;
    let kv = Kv::new(&world.add([0]));
    read_and_add(&kv).await;
    let add = async || until_caller_leaves(async {}, pin!(async { kv.add("k", 1).await })).await;
    add().await.unwrap();
    world.cut(0, 1);
    let heal = async {
        sleep(Duration::from_secs(2)).await;
        world.network.heal();
    };
    assert_eq!(tokio::join!(add(), heal).0.unwrap_err().effect(), Effect::Unknown);
    assert_eq!(kv.get("k").await.unwrap().unwrap().value, "2");
}

#[tokio::test(start_paused = true)]
async fn batch_of_appends_is_retried_until_all_its_callers_have_left() {
    let mut world = World::new(1).await;
    let topic = Log::new(&world.add([0])).topic("orders");
    topic.append(Record::new("first")).await.unwrap();
    let append = async |leaves_after| {
        until_caller_leaves(sleep(leaves_after), pin!(topic.append(Record::new("next")))).await
    };
    for (other_leaves_after, end) in [(MARGIN, 1), (DEADLINE, 3)] {
        world.cut(0, 1);
        let heal = async {
            sleep(Duration::from_secs(2)).await;
            world.network.heal();
        };
        let (one, other, ()) = tokio::join!(append(MARGIN), append(other_leaves_after), heal);
        assert_eq!((one.is_ok(), other.is_ok()), (end > 1, end > 1));
        assert_eq!(topic.view().await.unwrap().next, end);
    }
}

#[tokio::test(start_paused = true)]
async fn calls_and_readers_end_with_their_node() {
    for is_member in [false, true] {
        let mut world = World::new(1).await;
        let node = if is_member { world.nodes[0].0.clone() } else { world.add([0]) };
        let (kv, log) = Host::clients(is_member.then(|| &world.hosts[0]), &node);
        let topic = log.topic("orders");
        topic.append(Record::new("tea")).await.unwrap();
        let mut watch = kv.watch(KeyRange::all()).await.unwrap();
        let mut tail = topic.tail(Start::End);
        let readers = async { tokio::join!(watch.next(), tail.next()) };
        let stop = async {
            sleep(MARGIN).await;
            node.stop().await;
        };
        let (ended, ()) = tokio::join!(timeout(MARGIN * 2, readers), stop);
        let (event, record) = ended.unwrap();
        let calls = async {
            let errors = [kv.get("k").await.unwrap_err(), kv.set("k", "v").await.unwrap_err()];
            (errors, topic.append(Record::new("late")).await.unwrap_err())
        };
        let (errors, append) = timeout(MARGIN, calls).await.unwrap();
        let is_final = (ErrorCode::ShuttingDown, false);
        for error in errors.into_iter().chain([event.unwrap_err()]) {
            assert_eq!((error.code(), error.is_retryable()), is_final, "{error}");
        }
        let admin = Admin::new(&node, kv::SERVICE);
        let calls = async { tokio::join!(admin.mark(DEADLINE), admin.hashes(node.id(), DEADLINE)) };
        let (mark, hashes) = timeout(MARGIN, calls).await.unwrap();
        for error in [mark.unwrap_err(), hashes.unwrap_err()] {
            assert_eq!((error.code(), error.is_retryable()), is_final, "{error}");
        }
        for error in [record.unwrap_err(), append] {
            assert_eq!((error.code(), error.is_retryable()), is_final, "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn longest_timeout_is_no_limit() {
    let mut world = World::new(3).await;
    let (_, follower) = world.roles();
    for kv in [Kv::new(&world.add(0..3)), world.local(follower)] {
        let kv = kv.with_timeout(Duration::MAX);
        let mut watch = kv.watch(KeyRange::all()).await.unwrap();
        timeout(MARGIN, watch.next()).await.unwrap_err();
        // Enough writes to open a session.
        for _ in 0..10 {
            read_and_add(&kv).await;
        }
        watch.next().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn membership_changes_accept_the_longest_timeout() {
    const MAX: Duration = Duration::MAX;
    let mut world = World::new(3).await;
    let (leader, follower) = world.roles();
    let client = world.add(0..3);
    let member = world.nodes[follower].0.id();
    let admin = Admin::new(&client, kv::SERVICE);
    let replica = world.hosts[leader].store();
    let changes = async {
        admin.members(MAX).await.unwrap();
        admin.mark(MAX).await.unwrap();
        admin.hashes(member, MAX).await.unwrap();
        admin.add_learner(member, MAX).await.unwrap();
        admin.promote(member, MAX).await.unwrap();
        replica.add_learner(member, MAX).await.unwrap();
        replica.promote(member, MAX).await.unwrap();
        replica.remove(client.id(), MAX).await.unwrap_err();
        replica.transfer(member, MAX).await.unwrap();
        admin.transfer(world.nodes[leader].0.id(), MAX).await.unwrap();
        admin.remove(member, MAX).await.unwrap();
    };
    timeout(DEADLINE, changes).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn node_with_the_only_replica_uses_every_feature() {
    let worlds = [World::new(1).await, World::new(1).await, World::new(1).await];
    let [source, restored, mirrored] = worlds.each_ref().map(|world| &world.nodes[0].0);
    Kv::new(source).set("k", "v").await.unwrap();
    Log::new(source).topic("orders").append(Record::new("tea")).await.unwrap();
    Documents::new(source).open("plan").await.unwrap();
    assert_eq!(Admin::services(source), ["kv", "log0"]);
    let admin = Admin::new(source, kv::SERVICE);
    assert_eq!(admin.members(DEADLINE).await.unwrap().node, *source.id());
    admin.promote(source.id(), DEADLINE).await.unwrap();

    let mut dump = Vec::new();
    Export::new(source, "zmesh").write(&mut dump, &mut |_, _, _| {}).await.unwrap();
    let reader = || Reader::new(&dump[..]).unwrap();
    let counts = reader().check(&mut |_| {}).unwrap();
    Import::new(restored).run(reader(), counts, &mut |_, _, _| {}).await.unwrap();
    assert_eq!(Kv::new(restored).get("k").await.unwrap().unwrap().value, "v");

    let mirror = Mirror::new(source, mirrored, What::Topic("orders".into()));
    let copies = async {
        for node in [restored, mirrored] {
            let topic = Log::new(node).topic("orders");
            until("the topic", async || topic.view().await.ok()).await;
            assert_eq!(topic.tail(Start::First).next().await.unwrap().offset, 0);
        }
    };
    tokio::select! {
        error = mirror.run() => panic!("{error}"),
        copied = timeout(DEADLINE, copies) => copied.unwrap(),
    }
}
