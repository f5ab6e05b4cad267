//! The leaders of the Raft groups spread over the members and then stay, on a cluster in virtual time.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use zmesh::host::Host;
use zmesh::replica::{Replica, ReplicaSettings};
use zmesh::transport::memory::Network;
use zmesh::{Address, Node, NodeId};
use zmesh_base::Wall;
use zmesh_node::internals::*;
use zmesh_server::internals::*;
use zmesh_storage::wal::{self, MemoryDisk};

const NAMES: [&str; 3] = ["a", "b", "c"];
/// More than the wait after a restart.
const SETTLED: Duration = Duration::from_secs(20);

struct Members {
    network: Network,
    wall: Wall,
    /// The zone of each member. The leaders should be in the east.
    zones: [&'static str; 3],
    disks: [MemoryDisk; 3],
    running: Vec<(Node, Host)>,
}

impl Members {
    fn start(zones: [&'static str; 3]) -> Self {
        let wall = Wall::set_by_hand(Duration::from_millis(Wall::system().unix_ms()));
        let disks = NAMES.map(|_| MemoryDisk::new());
        let empty = Self { network: Network::new(0), wall, zones, disks, running: Vec::new() };
        Self { running: (0..3).map(|number| empty.member(number)).collect(), ..empty }
    }

    fn member(&self, number: usize) -> (Node, Host) {
        let address = |number| Address::tcp("memory", 7_000 + u16::try_from(number).unwrap());
        let node = Node::builder(NAMES[number]).wall(self.wall.clone()).bind(address(number));
        let node = node.label("zone", self.zones[number]).label("leader-zone", "east");
        let node =
            node.transport(self.network.transport(zmesh_transport::transport::Options::default()));
        let others = (0..3).filter(|other| *other != number);
        let node = others.map(address).fold(node, |node, it| node.connect(it)).start().unwrap();
        let settings = ReplicaSettings {
            wal: wal::Options { segment_bytes: 1 << 20, reserve_bytes: 0, ..Default::default() },
            ..ReplicaSettings::new("/data", NAMES.map(|it| NodeId::new(it).unwrap()).to_vec())
        };
        let host = Host::start_on(Arc::new(self.disks[number].clone()), &node, &settings, 4);
        (node, host.unwrap())
    }

    async fn restart(&mut self, number: usize) {
        let (node, host) = &self.running[number];
        host.close().await;
        node.stop().await;
        self.running[number] = self.member(number);
    }

    /// How many Raft groups each member leads, once they have settled and for as long again.
    async fn counts(&self) -> [usize; 3] {
        let leaderships = || {
            let of = |(_, it): (_, &Replica)| it.leadership().borrow().clone();
            Vec::from_iter(self.running[0].1.replicas().map(of))
        };
        sleep(SETTLED).await;
        let settled = leaderships();
        sleep(SETTLED).await;
        assert_eq!(leaderships(), settled);
        let leaders = settled.iter().filter_map(|it| it.leader.as_ref());
        NAMES.map(|name| leaders.clone().filter(|it| it.as_str() == name).count())
    }

    async fn transfer_all_to_the_first(&self) {
        let (node, host) = &self.running[0];
        for (_, replica) in host.replicas() {
            replica.transfer(node.id(), SETTLED).await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn leaders_spread_at_the_start_and_after_a_restart_but_obey_the_operator() {
    let mut members = Members::start(["east"; 3]);
    let mut counts = members.counts().await;
    counts.sort_unstable();
    assert_eq!(counts, [1, 2, 2]);

    members.restart(2).await;
    sleep(SETTLED / 4).await;
    members.transfer_all_to_the_first().await;
    assert_eq!(members.counts().await, [5, 0, 0]);

    members.restart(1).await;
    // The second restart doubles the wait.
    sleep(SETTLED).await;
    assert_eq!(members.counts().await, [2, 2, 1]);
}

#[tokio::test(start_paused = true)]
async fn leaders_spread_within_the_preferred_zone() {
    let counts = Members::start(["west", "east", "east"]).counts().await;
    assert!(matches!(counts, [0, 2, 3] | [0, 3, 2]), "{counts:?}");
}
