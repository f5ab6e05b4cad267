//! Leadership transfer: when a leader transfers leadership, and to which replica.
//!
//! No writes are accepted during a transfer, so transfers must be short and rare. Leadership goes
//! only to a replica that can take over immediately. An attempt is aborted after an election
//! timeout, as in the Raft dissertation (section 3.10), and is followed by a long cooldown.
//!
//! Pure.

use std::time::Duration;

use slow_disk::SlowDiskDetector;
pub use spread::LeaderCandidates;
use spread::LeaderSpread;

use super::Core;
use super::operation::{Answers, OpenOperation};
use crate::consensus::{Log, Role};
use crate::error::ReplicaError;
use crate::id::NodeId;
use crate::machine::StateMachine;
use crate::time::Time;

mod slow_disk;
mod spread;

/// The cooldown, in election timeouts, between two automatic transfers and after a failed one.
const COOLDOWN_ELECTIONS: u32 = 20;

/// The leadership transfers of a replica, and what it knows about reasons for one.
pub(super) struct LeadershipTransfers<T> {
    /// The target of the transfer in progress.
    target: Option<u64>,
    /// The replica that failed to take over, and the time until which transfers to it are rejected.
    declined: Option<(u64, Time)>,
    /// When this replica may start the next automatic transfer.
    due: Time,
    /// The callers that wait for a transfer, with the Raft id of its target.
    requests: Vec<(u64, OpenOperation<T>)>,
    slow_disk: SlowDiskDetector,
    spread: LeaderSpread,
}

impl<T> LeadershipTransfers<T> {
    /// A disk counts as slow once a single write is late by `stall_timeout`.
    pub(super) fn new(stall_timeout: Duration) -> Self {
        let slow_disk = SlowDiskDetector::new(stall_timeout);
        let spread = LeaderSpread::default();
        Self {
            target: None,
            declined: None,
            due: Time::ZERO,
            requests: Vec::new(),
            slow_disk,
            spread,
        }
    }

    pub(super) fn requests(&self) -> impl Iterator<Item = &OpenOperation<T>> {
        self.requests.iter().map(|(_, request)| request)
    }

    pub(super) fn take_requests(&mut self) -> Vec<OpenOperation<T>> {
        self.requests.drain(..).map(|(_, request)| request).collect()
    }

    /// Fails the requests whose deadline has passed.
    pub(super) fn expire(&mut self, now: Time, answers: &mut Answers<T>) {
        for (_, request) in self.requests.extract_if(.., |(_, it)| it.deadline <= now) {
            answers.push(request.ticket, Err(ReplicaError::NoQuorum));
        }
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Starts a leadership transfer in preparation for shutdown, if this replica is the leader.
    pub fn resign(&mut self) {
        if self.is_leader() {
            self.transfer_to_best_voter();
        }
    }

    /// Whether a replica that has resigned can stop: no transfer is in progress, and all waiting
    /// operations have completed.
    pub fn may_leave(&self) -> bool {
        !self.consensus.is_transferring()
            && self.proposals.len() == 0
            && !self.reads.awaits_quorum()
    }

    /// Starts a leadership transfer to the requested voter, or rejects the request.
    pub(super) fn request_transfer(&mut self, node: &NodeId, deadline: Time, ticket: T) {
        match self.may_transfer_to(node) {
            Ok(to) => {
                self.answers.expire_at(deadline);
                self.leadership
                    .requests
                    .push((to, OpenOperation::new(bytes::Bytes::new(), deadline, ticket)));
                self.leadership.spread.yield_to_caller();
                self.begin_transfer(to);
                self.answer_transfer_requests();
            }
            Err(error) => self.answers.push(ticket, Err(error)),
        }
    }

    fn may_transfer_to(&self, node: &NodeId) -> Result<u64, ReplicaError> {
        let member = self.member(node)?;
        if !member.voter {
            return Err(ReplicaError::NotVoter { node: node.clone() });
        }
        let to = member.raft_id;
        let lag_max = self.options.promote_lag_max;
        if self.consensus.transferee().is_some_and(|other| other != to) {
            return Err(ReplicaError::ChangePending);
        }
        let declined = self
            .leadership
            .declined
            .is_some_and(|(replica, until)| replica == to && self.now < until);
        let is_near = self.lag(to).is_some_and(|lag| lag <= lag_max);
        if to != self.raft_id() && (declined || !is_near) {
            return Err(self.lags(member));
        }
        Ok(to)
    }

    /// Responds to the callers of finished transfers.
    pub(super) fn answer_transfer_requests(&mut self) {
        let transferee = self.consensus.transferee();
        if let Some(to) = self.leadership.target.take_if(|to| transferee != Some(*to))
            && self.is_leader()
        {
            self.leadership.declined = Some((to, self.now + self.transfer_cooldown()));
        }
        for (to, operation) in std::mem::take(&mut self.leadership.requests) {
            match self.consensus.leader() {
                Some(leader) if leader == to => self.answer_done(operation.ticket),
                Some(leader) if leader != self.raft_id() => {
                    self.answers.push(operation.ticket, Err(self.not_leader()));
                }
                // Raft aborts a transfer after an election timeout.
                Some(_) if transferee != Some(to) => {
                    let member = self.consensus.membership().members().find(|it| it.raft_id == to);
                    let error = member.map_or(ReplicaError::ChangePending, |it| self.lags(it));
                    self.answers.push(operation.ticket, Err(error));
                }
                Some(_) | None => self.leadership.requests.push((to, operation)),
            }
        }
    }

    /// Transfers leadership if this replica's disk is corrupt, full or slow, or its clock is wrong.
    pub(super) fn transfer_if_unfit(&mut self) {
        if !self.may_start_transfer() {
            return;
        }
        let reason = if self.damage.scrub().damage.is_some() {
            "files of this replica are damaged"
        } else if self.space.is_full() && self.quorum_has_space() {
            "the disk is full, and other members have free space"
        } else if self.space.refuses_records() && self.quorum_has_spare(true) {
            // Unlike a follower, a leader cannot drop an entry that turns out not to fit.
            "only the reserve of the disk is left, and other members have free space"
        } else if self.leadership.slow_disk.is_slow(self.now) {
            "the disk is much slower than those of the others"
        } else if self.stamping.is_outvoted(None) {
            "the clock differs from those of the others"
        } else {
            return;
        };
        self.leadership.due = self.now + self.transfer_cooldown();
        self.transfer_to_best_voter();
        if self.consensus.is_transferring() {
            tracing::warn!(reason, "transferring leadership");
        }
    }

    /// Transfers leadership to one of these nodes in the preferred zone.
    pub(crate) fn prefer_as_leader(&mut self, nodes: &[NodeId]) {
        if self.transfer_to_any(nodes) {
            tracing::info!("transferring leadership to a member in the preferred leader zone");
        }
    }

    /// Moves leadership to its home when that is [due](spread). `among` finds the candidates among the
    /// voters, unless this Raft group has no home.
    pub(crate) fn spread_leaders(
        &mut self,
        among: impl FnOnce(&[NodeId]) -> Option<LeaderCandidates>,
    ) {
        let predecessor = self.consensus.take_predecessor();
        let wait = self.transfer_cooldown();
        let membership = self.consensus.membership();
        let voters = membership.members().filter(|member| member.voter);
        let voters: Vec<NodeId> = voters.map(|member| member.node.clone()).collect();
        let Some(LeaderCandidates { nodes, home }) = among(&voters) else { return };
        let predecessor = predecessor.and_then(|it| membership.node(it));
        self.leadership.spread.observe(self.now, wait, &voters, &nodes, predecessor);
        if !self.leadership.spread.is_due(self.now) {
            return;
        }
        if !self.is_leader() || membership.node(self.raft_id()) == Some(&home) {
            self.leadership.spread.cancel();
        } else if self.transfer_to_any(std::slice::from_ref(&home)) {
            tracing::info!(to = %home, "transferring leadership to spread the leaders");
            self.leadership.spread.cancel();
        }
    }

    /// Starts a transfer to one of these nodes, if any can take over immediately.
    fn transfer_to_any(&mut self, nodes: &[NodeId]) -> bool {
        if !self.may_start_transfer() {
            return false;
        }
        let eligible = nodes.iter().filter_map(|node| self.may_transfer_to(node).ok());
        let eligible = eligible.filter(|to| !self.consensus.is_low(*to));
        let eligible = eligible.filter(|to| !self.stamping.is_outvoted(Some(*to)));
        let Some(successor) = eligible.min_by_key(|to| self.lag(*to)) else { return false };
        self.leadership.due = self.now + self.transfer_cooldown();
        self.begin_transfer(successor);
        self.has_more = true;
        true
    }

    fn may_start_transfer(&self) -> bool {
        self.is_leader() && self.leadership.due <= self.now && !self.consensus.is_transferring()
    }

    /// Feeds the leader's log state to the slow-disk detector.
    pub(super) fn observe_disk_latency(&mut self) {
        let consensus = &self.consensus;
        if consensus.role() == Role::Leader {
            self.leadership.slow_disk.observe(
                self.now,
                consensus.last_index(),
                consensus.commit(),
                consensus.persisted_index(),
            )
        } else {
            self.leadership.slow_disk.follow()
        }
    }

    /// Starts a leadership transfer to the most up-to-date responsive voter, preferring voters
    /// known to have free space, and then those with a correct clock.
    pub(super) fn transfer_to_best_voter(&mut self) {
        let voters = self.consensus.membership().members().filter(|member| member.voter);
        let others = voters.map(|member| member.raft_id).filter(|other| *other != self.raft_id());
        let others = others.filter_map(|other| {
            let has_space = self.consensus.has_room(other) == Some(true);
            let is_skewed = self.stamping.is_outvoted(Some(other));
            Some((!has_space, self.consensus.is_low(other), is_skewed, self.lag(other)?, other))
        });
        if let Some((.., successor)) = others.min() {
            self.begin_transfer(successor);
        }
    }

    fn transfer_cooldown(&self) -> Duration {
        self.options.consensus.election_timeout_max.saturating_mul(COOLDOWN_ELECTIONS)
    }

    fn begin_transfer(&mut self, to: u64) {
        self.consensus.transfer(to);
        self.leadership.target = self.consensus.transferee();
    }
}
