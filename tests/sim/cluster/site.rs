//! A cluster of three members on a network of its own, in virtual time.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use zmesh::host::Host;
use zmesh::replica::ReplicaSettings;
use zmesh::transport::memory::{Network, Station};
use zmesh::{Address, Node, NodeId};
use zmesh_base::Wall;
use zmesh_node::internals::*;
use zmesh_server::internals::*;
use zmesh_storage::wal::{Disk, MemoryDisk};
use zmesh_transport::transport::Options;

pub(super) const MEMBERS: usize = 3;

pub(super) struct Site {
    pub(super) network: Network,
    pub(super) wall: Wall,
    pub(super) groups: u16,
    pub(super) disks: Vec<MemoryDisk>,
    pub(super) members: Vec<(Node, Host)>,
    /// Whether a member with an empty disk waits to be added.
    pub(super) joins: bool,
    /// The latest station of each node, and the nodes that receive nothing from some others.
    stations: Mutex<BTreeMap<String, Station>>,
    cuts: Mutex<Vec<(String, Isolation)>>,
}

/// What a member does not receive.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Isolation {
    FromMembers,
    FromAll,
}

fn address(member: usize) -> Address {
    Address::tcp("memory", 7_000 + u16::try_from(member).unwrap())
}

impl Site {
    pub(super) fn start(wall: &Wall, rng: &mut fastrand::Rng) -> Self {
        let network = Network::new(rng.u64(..));
        let groups = rng.u16(1..4);
        let disks = (0..MEMBERS).map(|_| MemoryDisk::new()).collect();
        let (members, stations, cuts) = Default::default();
        let wall = wall.clone();
        let mut site = Self { network, wall, groups, disks, members, joins: false, stations, cuts };
        site.members = (0..MEMBERS).map(|member| site.member(member, rng)).collect();
        site
    }

    fn node(&self, name: String, rng: &mut fastrand::Rng) -> zmesh::Builder {
        let transport = self.network.transport(Options::default());
        self.stations.lock().insert(name.clone(), transport.station());
        self.apply_cuts();
        Node::builder(name).seed(rng.u64(..)).wall(self.wall.clone()).transport(transport)
    }

    /// Cuts a member off until the site is healed, also from nodes that start later.
    pub(super) fn isolate(&self, member: usize, isolation: Isolation) {
        self.cuts.lock().push((format!("n{member}"), isolation));
        self.apply_cuts();
    }

    pub(super) fn heal(&self) {
        self.cuts.lock().clear();
        self.network.heal();
    }

    fn apply_cuts(&self) {
        let stations = self.stations.lock();
        for (member, isolation) in self.cuts.lock().iter() {
            let is_cut = |name: &str| *isolation == Isolation::FromAll || name.starts_with('n');
            for (_, other) in stations.iter().filter(|(name, _)| *name != member && is_cut(name)) {
                self.network.partition(stations[member], *other);
            }
        }
    }

    pub(super) fn member(&self, member: usize, rng: &mut fastrand::Rng) -> (Node, Host) {
        let node = self.node(format!("n{member}"), rng).bind(address(member));
        let others = (0..MEMBERS).filter(|other| *other != member);
        let node = others.fold(node, |node, other| node.connect(address(other))).start().unwrap();
        let all = (0..MEMBERS).map(|it| NodeId::new(&format!("n{it}")).unwrap()).collect();
        let mut settings = ReplicaSettings::new("/data", all);
        settings.join = self.joins;
        settings.wal.segment_bytes = 1 << 20;
        settings.wal.reserve_bytes = 0;
        // Restarts and catch-ups then load snapshots of a standby.
        settings.options.snapshot_entries = 200;
        let disk = Arc::new(self.disks[member].clone());
        (node.clone(), Host::start_on(disk, &node, &settings, self.groups).unwrap())
    }

    pub(super) fn client(&self, rng: &mut fastrand::Rng) -> Node {
        let node = self.node(format!("c{}", rng.u32(..)), rng);
        (0..MEMBERS).fold(node, |node, member| node.connect(address(member))).start().unwrap()
    }

    /// Whether a file of any member's log contains `text`.
    pub(super) fn stores(&self, text: &[u8]) -> bool {
        self.disks.iter().any(|disk| {
            let folders = (0..self.groups)
                .map(|it| Path::new("/data").join(zmesh_commands::log::service(it)));
            let paths = folders.flat_map(|folder| disk.list(&folder).unwrap());
            let mut files = paths.filter_map(|path| disk.contents(&path));
            files.any(|bytes| bytes.windows(text.len()).any(|it| it == text))
        })
    }

    /// The links end first, so the member hands nothing over.
    pub(super) async fn kill(&self, member: usize) {
        let (node, host) = &self.members[member];
        node.stop().await;
        host.close().await;
    }
}
