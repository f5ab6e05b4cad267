//! Newly created replicas on in-memory disks, as fixtures for consensus tests.

use std::path::Path;
use std::sync::Arc;

use zmesh::Incarnation;
use zmesh::replica::Options;
use zmesh_base::Time;
use zmesh_replica::{Core, Setup, StateMachine, Store};
use zmesh_storage::consensus::membership::{Bootstrap, Member};
use zmesh_storage::wal::{self, MemoryDisk};

/// The initial members of a cluster, `n1` and so on, whose Raft ids equal their numbers.
pub fn members(count: u64) -> Bootstrap {
    let member = |raft_id: u64| Member {
        raft_id,
        node: format!("n{raft_id}").parse().expect("a name"),
        voter: true,
    };
    Bootstrap::new((1..=count).map(member).collect()).expect("members")
}

/// Creates the core and the store of one initial member.
pub fn replica<M: StateMachine, T>(
    raft_id: u64,
    bootstrap: &Bootstrap,
    machine: M,
    options: wal::Options,
    now: Time,
) -> (Core<M, T>, Store) {
    let store = store(raft_id, bootstrap, options);
    (core(&store, machine, now), store)
}

pub(crate) fn store(raft_id: u64, bootstrap: &Bootstrap, options: wal::Options) -> Store {
    let disk = Arc::new(MemoryDisk::new());
    let node = format!("n{raft_id}").parse().expect("a name");
    let store = Store::create(disk, Path::new("/data"), options, node, raft_id, bootstrap);
    store.expect("an in-memory disk")
}

pub(crate) fn core<M: StateMachine, T>(store: &Store, machine: M, now: Time) -> Core<M, T> {
    let raft_id = store.identity().raft_id;
    let core = Core::new(Setup {
        raft_id,
        incarnation: Incarnation(raft_id),
        bootstrap: store.bootstrap().clone(),
        snapshot: None,
        older_snapshots: Vec::new(),
        hard_state: store.hard_state(),
        log: store.log(),
        machine,
        options: Options::default(),
        rng: fastrand::Rng::with_seed(raft_id),
        now,
    });
    core.expect("a new log")
}

/// Small WAL segments, because tests create many.
pub const SMALL: wal::Options =
    wal::Options { segment_bytes: 1 << 16, reserve_bytes: 0, window_bytes_max: 1 << 12 };
