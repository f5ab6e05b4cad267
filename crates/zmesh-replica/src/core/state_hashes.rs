//! Marks: log entries after which the replicas compare their states.
//!
//! Pure: a [`Job`] computes the hashes.

use std::time::Duration;

use bytes::Bytes;

use super::Core;
use super::snapshot_transfer::{FrameContent, PeerFrame};
use crate::consensus::{Log, Role};
use crate::disk::snapshot::Job;
use crate::hashes::{HashComparison, HashHistory, StateHash};
use crate::machine::StateMachine;
use crate::status;
use crate::time::Time;
use crate::wal::Point;

/// The schedule of marks and the state hashes computed at them.
#[derive(Debug)]
pub(super) struct Marks {
    hashes: HashHistory,
    /// When a leader proposes the next mark.
    due: Time,
    /// The index of the last mark.
    last: u64,
    /// Whether a state is being hashed, or is about to be.
    is_hashing: bool,
    /// The snapshot format of the state being hashed.
    format: u32,
    /// The number of marks skipped because the previous mark's state was still being hashed.
    skipped: u64,
    /// Frames for the other members. They are sent even if the comparison stops this replica.
    frames: Vec<(u64, Bytes)>,
}

impl Marks {
    pub(super) fn new(start: u64, due: Time) -> Self {
        Self {
            hashes: HashHistory::default(),
            due,
            last: start,
            is_hashing: false,
            format: 0,
            skipped: 0,
            frames: Vec::new(),
        }
    }

    pub(super) fn take_frames(&mut self) -> Vec<(u64, Bytes)> {
        std::mem::take(&mut self.frames)
    }

    pub(super) fn status(&self) -> status::Hashes {
        status::Hashes {
            own: self.hashes.own().copied().collect(),
            equal: self.hashes.equal,
            skipped: self.skipped,
            divergence: self.hashes.divergence.clone(),
        }
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Handles a mark that was just applied: captures the state and queues a job to hash it.
    pub(super) fn mark(&mut self, point: Point) {
        self.marks.last = point.index;
        if self.marks.is_hashing {
            self.marks.skipped += 1;
            return;
        }
        self.marks.is_hashing = true;
        self.marks.format = self.machine.format();
        let image = self.machine.snapshot();
        self.snapshots.push_job(Job::Sum { point, image });
    }

    /// On a leader, proposes a mark if it is due and entries were applied since the last mark.
    pub(super) fn propose_mark(&mut self) {
        let Some(due) = self.mark_due().filter(|due| *due <= self.now) else { return };
        self.marks.due = due.max(self.now) + self.options.hash_interval;
        let is_sole_member = self.consensus.membership().members().count() < 2;
        if is_sole_member || self.applier.index() <= self.marks.last {
            return;
        }
        if let Some(command) = self.machine.mark()
            && self.may_propose_own(&command)
        {
            // A lost mark is not retried; the next one follows on schedule.
            let _ = self.consensus.propose(vec![command]);
        }
    }

    /// When a leader proposes the next mark.
    pub(super) fn mark_due(&self) -> Option<Time> {
        let leads = self.consensus.role() == Role::Leader;
        let never = self.options.hash_interval == Duration::ZERO;
        (leads && !never).then_some(self.marks.due)
    }

    /// Records this replica's state hash, sends it to the other members, and compares.
    pub(super) fn summed(&mut self, result: std::io::Result<StateHash>) {
        self.marks.is_hashing = false;
        let found = match result {
            Ok(found) => found,
            Err(error) => {
                tracing::warn!(%error, "failed to hash the state");
                return;
            }
        };
        let members = self.member_ids();
        let me = self.raft_id();
        let cluster = self.consensus.cluster();
        let point = found.point;
        let format = self.marks.format;
        let content = FrameContent::Hash { hash: found.hash, bytes: found.bytes, format };
        let others = members.iter().copied().filter(|member| *member != me);
        let frame = |to| PeerFrame { cluster, from: me, to, point, content: content.clone() };
        self.marks.frames.extend(others.map(|to| (to, frame(to).encode())));
        let comparison = self.marks.hashes.record_own((format, found), &members, me);
        self.handle_comparison(comparison);
    }

    /// Records another member's state hash, and compares.
    pub(super) fn handle_peer_hash(&mut self, from: u64, hash: StateHash, format: u32) {
        let members = self.member_ids();
        let me = self.raft_id();
        let comparison = self.marks.hashes.record_peer(from, (format, hash), &members, me);
        self.handle_comparison(comparison);
    }

    fn handle_comparison(&mut self, comparison: HashComparison) {
        match comparison {
            HashComparison::NoDivergence => {}
            HashComparison::OthersDiffer(divergence) => {
                let index = divergence.index;
                let others = divergence.others.join(", ");
                tracing::error!(index, others, "the states of replicas differ");
            }
            HashComparison::Outvoted(divergence) => self.condemn(format!(
                "the state after entry {} differs from that of the majority ({}), so nothing that \
                 this replica says can be relied on; the others go on without it",
                divergence.index,
                divergence.others.join(", ")
            )),
        }
    }

    fn member_ids(&self) -> Vec<u64> {
        self.consensus.membership().members().map(|member| member.raft_id).collect()
    }
}
