//! The CPU cost of consensus: the codec and a whole Raft group, without network or disk I/O.
//!
//! The replicas are real cores on in-memory disks. Not measured: sockets, syncs, threads.

use std::time::Duration;

use bytes::Bytes;
use zmesh::kv::KvMachine;
use zmesh_base::Time;
use zmesh_commands::kv::table::SetKey;
use zmesh_protocol::codec::Row;
use zmesh_replica::{Core, Store, settle};
use zmesh_storage::wal;
use zmesh_testkit::fresh;

fn main() {
    divan::main();
}

struct Group {
    nodes: Vec<(Core<KvMachine, usize>, Store)>,
    now: Time,
    done: usize,
}

impl Group {
    /// Creates three replicas and elects a leader. Returns the leader's index and the Raft group.
    fn elected() -> (usize, Self) {
        let bootstrap = fresh::members(3);
        let options = wal::Options { reserve_bytes: 0, ..wal::Options::default() };
        let start =
            |raft_id| fresh::replica(raft_id, &bootstrap, KvMachine::new(), options, Time::ZERO);
        let nodes = (1..=3).map(start).collect();
        let mut group = Self { nodes, now: Time::ZERO, done: 0 };
        loop {
            group.now = group.now + Duration::from_millis(50);
            group.exchange_frames();
            let leads = |(core, _): &(Core<_, _>, _)| core.consensus().leader().is_some();
            if group.nodes.iter().all(leads) {
                let leader = group.nodes[0].0.consensus().leader();
                let at = group.nodes.iter().position(|(core, _)| Some(core.raft_id()) == leader);
                return (at.expect("a member leads"), group);
            }
        }
    }

    fn exchange_frames(&mut self) {
        loop {
            let mut frames = Vec::new();
            for (core, store) in &mut self.nodes {
                core.turn(self.now);
                let from = core.raft_id();
                let send = |to, frame| frames.push((from, to, frame));
                self.done += settle(core, store, &mut None, send).len();
            }
            if frames.is_empty() {
                return;
            }
            for (from, to, frame) in frames {
                let to = usize::try_from(to).expect("small ids") - 1;
                self.nodes[to].0.handle_frame(from, &frame).expect("a valid frame");
            }
        }
    }
}

/// Commits a batch of 128-byte writes on three replicas in one thread, including WAL encoding and
/// checksums.
#[divan::bench(args = [1, 64, 256])]
fn commit(bencher: divan::Bencher<'_, '_>, writes: usize) {
    let (leader, mut group) = Group::elected();
    let value = Bytes::from(vec![7; 128]);
    let command = SetKey { key: Bytes::from_static(b"key"), value };
    let command = command.request().expect("within the limits");
    let deadline = Time::from_start(Duration::from_secs(3_600));
    bencher.counter(divan::counter::ItemsCount::new(writes)).bench_local(|| {
        let before = group.done;
        for ticket in 0..writes {
            group.nodes[leader].0.propose(command.clone(), deadline, ticket);
        }
        group.exchange_frames();
        assert_eq!(group.done, before + writes);
    });
}
