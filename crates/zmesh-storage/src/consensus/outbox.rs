//! Queues outgoing messages, and delays those that the quorum does not need.
//!
//! A write or read needs only a quorum, so a busy leader sends immediately only to the followers
//! that formed the last quorum. The others receive one batch per [`INTERVAL`], which costs them one
//! wake-up and one sync instead of many. Whichever followers respond first form the next quorum. So
//! if a follower in the quorum stalls or dies, operations are delayed by only one interval. Paxos
//! calls this "thrifty" (Moraru et al., 2013).
//!
//! To Raft this is just network delay, so safety does not depend on it.
//!
//! Pure. Invariants: messages to one replica stay in order; none is delayed longer than the
//! interval.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raft::prelude::{Message, MessageType};

use super::wire::{self, Envelope};
use super::{Consensus, Log, Role};
use crate::time::Time;

/// How often followers outside the quorum receive messages. If the leader sends less often than
/// this, no message is delayed.
const INTERVAL: Duration = Duration::from_millis(2);
/// A queue with this many command bytes justifies a separate sync and is sent immediately.
const BYTES_MAX: usize = 128 * 1024;

/// The outgoing message queues, one per replica.
#[derive(Debug, Default)]
pub(super) struct RaftOutbox {
    is_thrifty: bool,
    /// The queues, by the raft id of the receiver.
    queues: BTreeMap<u64, ReplicaQueue>,
    /// When delayed messages are flushed. Shared by all queues, so that all followers receive the
    /// same read round.
    due: Time,
    /// The last commit index and read round whose quorums were recorded.
    commit: u64,
    round: u64,
}

/// The messages for one replica.
#[derive(Debug, Default)]
struct ReplicaQueue {
    messages: Vec<Message>,
    /// Total size of the commands in `messages`.
    bytes: usize,
    /// The latest read round that the replica responded to.
    round: u64,
    /// Whether the last commit reached a quorum without this replica. `missed_round` is the same
    /// for the last read round.
    missed_commit: bool,
    missed_round: bool,
}

impl ReplicaQueue {
    fn may_wait(&self, messages_max: usize) -> bool {
        let may_wait = |message: &Message| {
            if message.get_msg_type() == MessageType::MsgAppend {
                // Delaying committed entries would slow down a catch-up.
                self.missed_commit && message.index >= message.commit
            } else {
                self.missed_round && is_read_round(message)
            }
        };
        self.bytes < BYTES_MAX
            && self.messages.len() < messages_max
            && self.messages.iter().all(may_wait)
    }
}

fn is_read_round(message: &Message) -> bool {
    message.get_msg_type() == MessageType::MsgHeartbeat && !message.context.is_empty()
}

impl RaftOutbox {
    pub(super) fn push(&mut self, message: Message) {
        let queue = self.queues.entry(message.to).or_default();
        if queue.missed_round && is_read_round(&message) {
            // A quorum for one round confirms the rounds before it.
            queue.messages.retain(|earlier| !is_read_round(earlier));
        }
        queue.bytes += message.entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        queue.messages.push(message);
    }

    /// Records a replica's response to a read round.
    pub(super) fn answered(&mut self, from: u64, round: u64) {
        self.queues.entry(from).and_modify(|queue| queue.round = queue.round.max(round));
    }

    /// When the delayed messages must be sent.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        let waits = self.is_thrifty && self.queues.values().any(|it| !it.messages.is_empty());
        waits.then_some(self.due)
    }
}

impl<L: Log> Consensus<L> {
    /// Enables delaying messages that no quorum needs. The owner must honor [`Self::poll_timeout`].
    pub fn enable_thrifty(&mut self) {
        self.outbox.is_thrifty = true;
    }

    /// Makes the next [`Self::take_frames`] flush all delayed messages.
    pub fn send_to_all(&mut self) {
        self.outbox.due = self.now;
    }

    /// Frames to send, each with the raft id of its receiver. There is one frame per receiver
    /// unless its messages exceed the frame size.
    pub fn take_frames(&mut self) -> Vec<(u64, Bytes)> {
        if self.failure().is_some() {
            self.outbox.queues.clear();
        }
        let is_due = self.outbox.due <= self.now || self.is_transferring();
        // Delayed messages count as in flight.
        let messages_max = self.options.inflight_messages_max / 2;
        let mut frames = Vec::new();
        for (&to, queue) in self.outbox.queues.iter_mut().filter(|it| !it.1.messages.is_empty()) {
            if queue.may_wait(messages_max) {
                if !is_due {
                    continue;
                }
                self.outbox.due = self.now + INTERVAL;
            }
            let envelope = Envelope { cluster: self.cluster, from: self.raft_id, to };
            for frame in wire::encode(envelope, &queue.messages) {
                frames.push((to, if self.synced { frame } else { wire::mark_unsynced(frame) }));
            }
            queue.messages.clear();
            queue.bytes = 0;
        }
        frames
    }

    /// Records which replicas formed the quorum, if the last call into the `raft` crate completed
    /// one.
    pub(super) fn note_quorum(&mut self) {
        if !self.outbox.is_thrifty || self.role() != Role::Leader {
            return;
        }
        let raft = &self.node.raft;
        let commit = self.commit();
        if std::mem::replace(&mut self.outbox.commit, commit) != commit {
            for (raft_id, queue) in &mut self.outbox.queues {
                queue.missed_commit =
                    raft.prs().get(*raft_id).is_some_and(|it| it.matched < commit);
            }
        }
        if let Some(round) = raft.read_states.last().and_then(|it| self.round_of(&it.request_ctx))
            && std::mem::replace(&mut self.outbox.round, round) != round
        {
            self.outbox.queues.values_mut().for_each(|it| it.missed_round = it.round < round);
        }
    }
}
