//! The schedule of figure 8 in the Raft paper (Ongaro and Ousterhout, 2014), step by step. It shows
//! why a leader must not commit an entry of an earlier term just because a quorum has it.
//!
//! Random faults rarely produce it, because a new leader's first entry is sent together with the
//! older ones. Here entries are sent one at a time, and one replica receives none.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::MessageType;
use zmesh::kv::KvMachine;
use zmesh::replica::Role;
use zmesh_base::Time;
use zmesh_commands::kv::table::SetKey;
use zmesh_protocol::codec::Row;
use zmesh_replica::{Core, Store, settle};
use zmesh_storage::consensus::membership::Bootstrap;
use zmesh_storage::consensus::wire::{self, Envelope};
use zmesh_storage::consensus::{Log, Persist};
use zmesh_testkit::fresh;

const STEP: Duration = Duration::from_millis(20);

struct Replica {
    core: Core<KvMachine, ()>,
    store: Store,
    unwritten: Option<Persist>,
}

impl Replica {
    /// The term of the entry at `index`, if it has been applied.
    fn applied(&self, index: u64) -> Option<u64> {
        let term = self.store.log().term(index);
        term.filter(|_| self.core.applied() >= index)
    }

    fn leads(&self) -> bool {
        self.core.consensus().role() == Role::Leader
    }
}

/// Five replicas, numbered from 1, that communicate only over the `open` links.
struct Five {
    bootstrap: Bootstrap,
    replicas: Vec<Replica>,
    open: BTreeSet<(u64, u64)>,
    sent: Vec<(u64, u64, Bytes)>,
    now: Time,
    /// The replica that receives only empty append messages, which probe its log.
    probed: u64,
    /// The planted mistake: leaders commit any entry that a quorum has, regardless of its term.
    counts: bool,
}

impl Five {
    fn new(counts: bool) -> Self {
        let bootstrap = fresh::members(5);
        let now = Time::from_start(Duration::ZERO);
        let replica = |raft_id| {
            let (core, store) =
                fresh::replica(raft_id, &bootstrap, KvMachine::new(), fresh::SMALL, now);
            Replica { core, store, unwritten: None }
        };
        let replicas = (1..=5).map(replica).collect();
        Self {
            bootstrap,
            replicas,
            open: BTreeSet::new(),
            sent: Vec::new(),
            now,
            probed: 0,
            counts,
        }
    }

    fn get(&mut self, raft_id: u64) -> &mut Replica {
        &mut self.replicas[usize::try_from(raft_id).unwrap() - 1]
    }

    /// Connects `hub` with `others` and cuts all other links. In-flight messages are lost.
    fn connect(&mut self, hub: u64, others: &[u64]) {
        self.open = others.iter().flat_map(|other| [(hub, *other), (*other, hub)]).collect();
        self.sent.clear();
    }

    /// Advances time by one step and delivers the pending messages.
    fn step(&mut self) {
        self.now = self.now + STEP;
        self.run();
        for (from, to, frame) in std::mem::take(&mut self.sent) {
            if self.open.contains(&(from, to)) {
                let _ = self.get(to).core.handle_frame(from, &frame);
            }
        }
        self.run();
    }

    fn run(&mut self) {
        for raft_id in 1..=5 {
            let now = self.now;
            let mut frames = Vec::new();
            let Replica { core, store, unwritten } = self.get(raft_id);
            core.turn(now);
            drop(settle(core, store, unwritten, |to, frame| frames.push((to, frame))));
            frames.extend(core.take_frames());
            for (to, frame) in frames {
                let frame = self.tamper(raft_id, to, frame);
                self.sent.push((raft_id, to, frame));
            }
        }
    }

    /// Limits appends to one entry, and raises their commit index if the mistake is planted.
    fn tamper(&mut self, from: u64, to: u64, frame: Bytes) -> Bytes {
        let envelope = Envelope { cluster: self.bootstrap.cluster_id(), from, to };
        let Ok(mut messages) = wire::decode(&frame, envelope) else { return frame };
        let consensus = self.get(from).core.consensus();
        let mut copies: Vec<u64> = consensus.followers().iter().map(|it| it.matched).collect();
        copies.push(consensus.last_index());
        copies.sort_unstable();
        let counted = copies[(copies.len() - 1) / 2];
        for message in messages.iter_mut() {
            if message.get_msg_type() == MessageType::MsgAppend {
                message.mut_entries().truncate(usize::from(to != self.probed));
                if self.counts {
                    message.commit = message.commit.max(counted);
                }
            }
        }
        wire::encode(envelope, &messages).pop().unwrap_or(frame)
    }

    /// Elects a replica with the votes of `voters`. Its first messages as leader are lost.
    fn elect(&mut self, raft_id: u64, voters: &[u64]) {
        self.connect(raft_id, voters);
        for _ in 0..500 {
            self.step();
            if self.get(raft_id).leads() {
                self.sent.clear();
                return;
            }
        }
        panic!("{raft_id} was not elected");
    }

    fn steps(&mut self, count: u32) {
        (0..count).for_each(|_| self.step());
    }
}

/// Runs the schedule. Returns whether the last leader has every applied entry, and asserts that it
/// commits its own.
fn is_safe(counts: bool) -> bool {
    let mut five = Five::new(counts);
    five.elect(1, &[2, 3, 4, 5]);
    five.steps(10);
    let index = five.get(1).core.consensus().last_index() + 1;
    // (a) An entry of the first term reaches the second replica only.
    five.connect(1, &[2]);
    let command = SetKey { key: "k".into(), value: "v".into() };
    let deadline = five.now + Duration::from_secs(60);
    five.get(1).core.propose(command.request().unwrap(), deadline, ());
    five.steps(3);
    assert_eq!(five.get(2).core.consensus().last_index(), index);
    // (b) The fifth replica is elected, and is the only one with a different entry at that index.
    five.elect(5, &[3, 4]);
    assert_eq!(five.get(5).core.consensus().last_index(), index);
    // (c) The first is re-elected and replicates its entry to a quorum of three.
    five.elect(1, &[2, 3]);
    five.probed = 2;
    five.steps(12);
    five.probed = 0;
    assert!(five.get(3).core.consensus().last_index() >= index);
    let applied = |five: &Five| -> BTreeSet<u64> {
        five.replicas.iter().filter_map(|replica| replica.applied(index)).collect()
    };
    let before = applied(&five);
    // (d) The fifth is re-elected by replicas that have no entry of the newer term.
    five.elect(5, &[2, 4]);
    let leads = five.get(5).store.log().term(index).unwrap();
    five.steps(20);
    let lost = before.iter().any(|term| *term != leads);
    assert!(lost || applied(&five) == BTreeSet::from([leads]), "the last leader commits");
    !lost
}

#[test]
fn entries_of_earlier_terms_are_not_committed_by_counting() {
    assert!(is_safe(false));
    assert!(!is_safe(true), "committing by replica count was not detected");
}
