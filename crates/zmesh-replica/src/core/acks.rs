//! Acknowledgement levels below and above the quorum, and tracking of the in-sync set.
//!
//! A follower is in sync if, at some moment within the lag limit, it had all the entries that the
//! leader had at that moment. Instead of recording every moment, the leader keeps one checkpoint
//! per follower: a time and the last log index at that time. When the follower reaches that index,
//! it was in sync at the checkpoint, and the leader takes a new one. This is Kafka's
//! `replica.lag.time.max.ms`: it measures time rather than entries, so a write burst does not drop
//! a voter from the in-sync set.
//!
//! Pure. Invariants: a response never claims more copies than this replica knows to be on disk; no
//! write waits for a replica that is out of sync.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::Core;
use super::operation::Answers;
use crate::ack::{self, AckLevel, Acks, Applied};
use crate::consensus::{Log, Role};
use crate::error::ReplicaError;
use crate::id::NodeId;
use crate::machine::StateMachine;
use crate::status::{Acknowledging, InSync};
use crate::time::Time;

/// The writes waiting to reach their level, and the in-sync set.
pub(super) struct Acknowledgements<T> {
    tracker: InSyncTracker,
    /// The index and term of each pending `leader` write, in proposal order.
    on_leader: VecDeque<(u64, u64)>,
    /// Applied `all` writes that are waiting for the in-sync replicas, in index order.
    on_all: VecDeque<UnreplicatedWrite<T>>,
    /// The latest change of the in-sync set, until it is taken.
    change: Option<InSync>,
}

/// A write that is committed and applied, but not yet on all in-sync replicas.
struct UnreplicatedWrite<T> {
    index: u64,
    term: u64,
    response: Bytes,
    min_insync: u8,
    deadline: Time,
    ticket: T,
}

impl<T> UnreplicatedWrite<T> {
    fn refuse(self, answers: &mut Answers<T>) {
        let Self { index, term, ticket, .. } = self;
        answers.push(ticket, Err(ReplicaError::NotOnAll { index, term }));
    }
}

/// Tracks which followers of the current leader are in sync.
#[derive(Debug)]
struct InSyncTracker {
    lag_max: Duration,
    /// How long a new leader assumes that the others are in sync.
    grace: Duration,
    /// A longer gap between two calls of `observe` means that this process was paused.
    pause_max: Duration,
    /// The term in which this replica is the leader.
    term: Option<u64>,
    observed: Time,
    followers: BTreeMap<u64, TrackedVoter>,
    under_replicated_since: Option<Time>,
    shrinks: u64,
    grows: u64,
}

/// The state of one voter other than the leader.
#[derive(Clone, Copy, Debug)]
struct TrackedVoter {
    /// The checkpoint time, and the leader's last log index at that time.
    checkpoint: (Time, u64),
    /// The follower is in sync until this time: the lag limit after the last checkpoint it reached.
    until: Option<Time>,
    matched: u64,
    is_in_sync: bool,
}

impl InSyncTracker {
    /// Updates the in-sync set, and returns whether it changed.
    ///
    /// `voters` yields the other voters, each with its last persisted index and whether it was
    /// recently active. An inactive voter earns no in-sync time, because it may have lost entries.
    fn observe(
        &mut self,
        now: Time,
        term: u64,
        last: u64,
        voters: impl Iterator<Item = (u64, u64, bool)>,
    ) -> bool {
        let is_new_term = self.term.replace(term) != Some(term);
        let pause = now.saturating_since(self.observed);
        if is_new_term {
            self.followers.clear();
        } else if pause > self.pause_max {
            self.extend_by_pause(pause);
        }
        self.observed = now;
        // A new leader does not know the followers' progress, so it assumes that they are in sync.
        // The grace period is short, in case one of them is dead.
        let trust = is_new_term.then(|| now + self.grace.min(self.lag_max));
        let mut before = std::mem::take(&mut self.followers);
        let mut left = 0;
        let mut joined = 0;
        for (raft_id, matched, is_active) in voters {
            let known = before.remove(&raft_id);
            let mut follower = known.unwrap_or_else(|| TrackedVoter::new(now, last, trust));
            follower.matched = matched;
            if is_active {
                follower.advance(now, last, self.lag_max);
            }
            let was_in_sync = follower.is_in_sync;
            follower.is_in_sync = follower.until.is_some_and(|until| now <= until);
            left += u64::from(was_in_sync && !follower.is_in_sync);
            joined += u64::from(!was_in_sync && follower.is_in_sync);
            self.followers.insert(raft_id, follower);
        }
        self.shrinks += left;
        self.grows += joined;
        let lagging = self.followers.values().any(|follower| !follower.is_in_sync);
        let since = self.under_replicated_since;
        self.under_replicated_since = lagging.then(|| since.unwrap_or(now));
        is_new_term || left + joined > 0 || !before.is_empty()
    }

    /// Shifts all followers' times by the length of a local pause.
    fn extend_by_pause(&mut self, pause: Duration) {
        for follower in self.followers.values_mut() {
            follower.checkpoint.0 = follower.checkpoint.0 + pause;
            follower.until = follower.until.map(|until| until + pause);
        }
    }

    fn follow(&mut self) {
        self.term = None;
        self.followers.clear();
        self.under_replicated_since = None;
    }

    /// The number of in-sync replicas, including the leader.
    fn count(&self) -> usize {
        1 + self.followers.values().filter(|follower| follower.is_in_sync).count()
    }

    /// The highest index that all in-sync replicas have, given the leader's index `own`.
    fn min_index(&self, own: u64) -> u64 {
        let in_sync = self.followers.values().filter(|follower| follower.is_in_sync);
        in_sync.map(|follower| follower.matched).fold(own, u64::min)
    }
}

impl TrackedVoter {
    /// Creates a follower that counts as in sync until `trusted_until`. If that is `None`, the
    /// follower must catch up first.
    fn new(now: Time, last: u64, trusted_until: Option<Time>) -> Self {
        let is_in_sync = trusted_until.is_some();
        Self { checkpoint: (now, last), until: trusted_until, matched: 0, is_in_sync }
    }

    fn advance(&mut self, now: Time, last: u64, lag_max: Duration) {
        let (at, index) = self.checkpoint;
        if self.matched >= index {
            let until = at + lag_max;
            self.until = self.until.max(Some(until));
            self.checkpoint = (now, last);
        }
        if self.matched >= last {
            self.until = Some(now + lag_max);
        }
    }
}

impl<T> Acknowledgements<T> {
    /// See [`InSyncTracker`] for `grace` and `pause_max`.
    pub(super) fn new(lag_max: Duration, grace: Duration, pause_max: Duration) -> Self {
        let tracker = InSyncTracker {
            lag_max,
            grace,
            pause_max,
            term: None,
            observed: Time::ZERO,
            followers: BTreeMap::new(),
            under_replicated_since: None,
            shrinks: 0,
            grows: 0,
        };
        Self { tracker, on_leader: VecDeque::new(), on_all: VecDeque::new(), change: None }
    }

    /// Registers a proposal to be acknowledged as soon as this replica has persisted it.
    pub(super) fn await_leader(&mut self, at: (u64, u64)) {
        self.on_leader.push_back(at);
    }

    /// Fails writes whose deadline has passed. They are committed, but not on all in-sync replicas.
    pub(super) fn expire(&mut self, now: Time, answers: &mut Answers<T>) {
        self.refuse_where(answers, |held| held.deadline <= now);
    }

    /// Fails all waiting writes, because the replica is stopping.
    pub(super) fn fail(&mut self, error: &ReplicaError, answers: &mut Answers<T>) {
        self.on_all.drain(..).for_each(|held| answers.push(held.ticket, Err(error.clone())));
    }

    /// Fails all waiting writes after a loss of leadership, since the new leader now owns the
    /// in-sync set.
    fn follow(&mut self, answers: &mut Answers<T>) {
        if self.tracker.term.is_some() {
            self.tracker.follow();
            self.change = Some(InSync::default());
            self.refuse_where(answers, |_| true);
        }
    }

    fn refuse_where(
        &mut self,
        answers: &mut Answers<T>,
        is_refused: impl Fn(&UnreplicatedWrite<T>) -> bool,
    ) {
        if !self.on_all.iter().any(&is_refused) {
            return;
        }
        let waiting = std::mem::take(&mut self.on_all);
        let (refused, kept): (VecDeque<_>, VecDeque<_>) = waiting.into_iter().partition(is_refused);
        self.on_all = kept;
        refused.into_iter().for_each(|held| held.refuse(answers));
    }

    /// The number of applied writes waiting for the remaining in-sync replicas.
    fn waiting(&self) -> usize {
        self.on_all.len()
    }

    /// The earliest deadline of the waiting writes.
    pub(super) fn expiry(&self) -> Option<Time> {
        self.on_all.iter().map(|held| held.deadline).min()
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Checks that as many replicas are in sync as a write requires.
    pub(super) fn may_acknowledge(&self, acks: Acks) -> Result<(), ReplicaError> {
        let Acks::All { min_insync } = acks else { return Ok(()) };
        let in_sync = self.acks.tracker.count();
        if in_sync < usize::from(min_insync) {
            return Err(ReplicaError::InsufficientIsr { in_sync, min_insync });
        }
        Ok(())
    }

    /// Acknowledges an applied write, or holds it until the other in-sync replicas have it too.
    pub(super) fn acknowledge(&mut self, applied: Applied, acks: Acks, deadline: Time, ticket: T) {
        let Acks::All { min_insync } = acks else {
            return self.answers.push(ticket, Ok(applied));
        };
        let Applied { index, term, response, .. } = applied;
        let leads = self.acks.tracker.term == Some(self.consensus.term());
        let held = UnreplicatedWrite { index, term, response, min_insync, deadline, ticket };
        if leads && self.may_acknowledge(acks).is_ok() {
            self.acks.on_all.push_back(held);
        } else {
            held.refuse(&mut self.answers);
        }
    }

    /// Updates the in-sync set, and acknowledges the writes that have reached their level.
    pub(super) fn settle_acks(&mut self) {
        self.answer_on_leader();
        if self.consensus.role() != Role::Leader {
            return self.acks.follow(&mut self.answers);
        }
        let term = self.consensus.term();
        let last = self.consensus.last_index();
        let voters = self.consensus.followers().into_iter();
        let membership = self.consensus.membership();
        let voters = voters.filter(|follower| membership.is_voter(follower.raft_id));
        let voters = voters.map(|voter| (voter.raft_id, voter.matched, voter.active));
        if self.acks.tracker.observe(self.now, term, last, voters) {
            self.acks.change = Some(self.in_sync());
            let in_sync = self.acks.tracker.count();
            self.acks
                .refuse_where(&mut self.answers, |held| in_sync < usize::from(held.min_insync));
        }
        let min_index = self.acks.tracker.min_index(self.consensus.persisted_index());
        while self.acks.on_all.front().is_some_and(|held| held.index <= min_index) {
            let Some(UnreplicatedWrite { index, term, response, ticket, .. }) =
                self.acks.on_all.pop_front()
            else {
                break;
            };
            let level = ack::held(AckLevel::All, self.consensus.is_durable());
            let result = Ok(Applied { index, term, level, response });
            self.answers.push(ticket, result);
        }
    }

    /// The current in-sync set; empty unless this replica is the leader.
    fn in_sync(&self) -> InSync {
        let tracker = &self.acks.tracker;
        if tracker.term.is_none() {
            return InSync::default();
        }
        let named = |is_in_sync: bool| {
            let of = tracker.followers.iter().filter(move |(_, it)| it.is_in_sync == is_in_sync);
            let own = Some(self.raft_id()).filter(|_| is_in_sync);
            let raft_ids = of.map(|(raft_id, _)| *raft_id).chain(own);
            let membership = self.consensus.membership();
            let mut names: Vec<NodeId> =
                raft_ids.filter_map(|raft_id| membership.node(raft_id).cloned()).collect();
            names.sort();
            names
        };
        InSync { members: named(true), lagging: named(false) }
    }

    /// Takes the in-sync set, if it has changed since the last call.
    pub fn take_in_sync(&mut self) -> Option<InSync> {
        self.acks.change.take()
    }

    pub(super) fn acks_status(&self) -> Acknowledging {
        let tracker = &self.acks.tracker;
        let since = tracker.under_replicated_since;
        let duration = since.map(|since| self.now.saturating_since(since));
        Acknowledging {
            in_sync: self.in_sync(),
            under_replicated_ms: duration
                .map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)),
            shrinks: tracker.shrinks,
            grows: tracker.grows,
            waiting: self.acks.waiting(),
            unanswered_dropped: 0,
        }
    }

    fn answer_on_leader(&mut self) {
        while let Some(&(index, term)) = self.acks.on_leader.front() {
            // The write was applied, overwritten or timed out, and has already been answered.
            if !self.proposals.is_proposed((index, term)) {
                self.acks.on_leader.pop_front();
                continue;
            }
            if !self.consensus.has_persisted(index, term) {
                // If a new leader overwrote the entry, the write is answered when the replacement
                // commits.
                if self.consensus.term() == term {
                    break;
                }
                self.acks.on_leader.pop_front();
                continue;
            }
            if let Some(ticket) = self.proposals.take_ticket((index, term)) {
                let level = ack::held(AckLevel::Leader, self.consensus.is_synced());
                let result = Ok(Applied { index, term, level, response: Bytes::new() });
                self.answers.push(ticket, result);
            }
            self.acks.on_leader.pop_front();
        }
    }
}

#[cfg(test)]
mod tests;
