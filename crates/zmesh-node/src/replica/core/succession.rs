//! When a leader hands the leadership to another replica, and to which one.
//!
//! No write is accepted during a transfer. So the leadership goes only to a replica that can take over at
//! once, an attempt is given up after an election timeout, as in Raft's dissertation (section 3.10), and the
//! next one comes much later.
//!
//! Pure.

use std::time::Duration;

use super::{Core, Operation};
use crate::consensus::{Log, Role};
use crate::id::NodeId;
use crate::replica::error::ReplicaError;
use crate::replica::machine::Machine;
use crate::time::Time;

/// Election timeouts between two transfers that this replica starts by itself, and after a failed one.
const TRY_AGAIN_ELECTIONS: u32 = 20;

/// The state of transfers of the leadership.
#[derive(Debug)]
pub(super) struct Succession {
    /// The replica that the leadership is being handed to.
    under_way: Option<u64>,
    /// The replica that did not take over, and until when requests for it are refused.
    declined: Option<(u64, Time)>,
    /// When this replica may start the next transfer by itself.
    due: Time,
    /// Until when a leader with a full disk waits for the others to report whether they have room.
    room_by: Time,
}

impl Succession {
    pub(super) const fn new() -> Self {
        Self { under_way: None, declined: None, due: Time::ZERO, room_by: Time::ZERO }
    }
}

impl<M: Machine, T, L: Log> Core<M, T, L> {
    /// Starts to hand over the leadership, if this replica has it, because it is about to stop.
    pub fn resign(&mut self) {
        if self.is_leader() {
            self.hand_on();
        }
    }

    /// Whether a replica that has resigned can stop: it does not lead any more or no replica takes over, and
    /// all waiting operations were answered.
    pub fn may_leave(&self) -> bool {
        let writes = self.queued.len() + self.proposed.len();
        let reads = self.reads.len() + self.rounds.len() + self.confirmed.len();
        !self.consensus.is_transferring() && writes + reads == 0
    }

    /// Hands the leadership to the requested voter, or answers why not.
    pub(super) fn hand_over(&mut self, node: &NodeId, deadline: Time, ticket: T) {
        match self.may_hand_over(node) {
            Ok(to) => {
                self.expire_at(deadline);
                self.handovers.push((to, Operation::new(bytes::Bytes::new(), deadline, ticket)));
                self.begin_transfer(to);
                self.answer_handovers();
            }
            Err(error) => self.answer(ticket, Err(error)),
        }
    }

    fn may_hand_over(&self, node: &NodeId) -> Result<u64, ReplicaError> {
        let member = self.member(node)?;
        if !member.voter {
            return Err(ReplicaError::NotVoter { node: node.clone() });
        }
        let (to, lag_max) = (member.raft_id, self.options.promote_lag_max);
        if self.consensus.transferee().is_some_and(|other| other != to) {
            return Err(ReplicaError::ChangePending);
        }
        let declined =
            self.succession.declined.is_some_and(|(who, until)| who == to && self.now < until);
        let is_near = self.lag(to).is_some_and(|lag| lag <= lag_max);
        if to != self.raft_id() && (declined || !is_near) {
            return Err(self.lags(member));
        }
        Ok(to)
    }

    /// Answers the callers of transfers that have ended.
    pub(super) fn answer_handovers(&mut self) {
        let transferee = self.consensus.transferee();
        if let Some(to) = self.succession.under_way.take_if(|to| transferee != Some(*to))
            && self.is_leader()
        {
            self.succession.declined = Some((to, self.now + self.pause()));
        }
        for (to, operation) in std::mem::take(&mut self.handovers) {
            match self.consensus.leader() {
                Some(leader) if leader == to => self.answer_done(operation.ticket),
                Some(leader) if leader != self.raft_id() => {
                    self.answer(operation.ticket, Err(self.not_leader()));
                }
                // Raft gives up a transfer after an election timeout.
                Some(_) if transferee != Some(to) => {
                    let member = self.consensus.membership().members().find(|it| it.raft_id == to);
                    let error = member.map_or(ReplicaError::ChangePending, |it| self.lags(it));
                    self.answer(operation.ticket, Err(error));
                }
                Some(_) | None => self.handovers.push((to, operation)),
            }
        }
    }

    /// Hands over the leadership if another replica is better suited.
    pub(super) fn shun_leadership(&mut self) {
        if !self.may_start_transfer() {
            return;
        }
        let reason = if self.scrub.damage.is_some() {
            "files of this replica are damaged"
        } else if !self.has_room && self.quorum_has_room() {
            "the disk is full, and others have room"
        } else if self.pace.is_slow(self.now) {
            "the disk is much slower than those of the others"
        } else {
            return;
        };
        self.succession.due = self.now + self.pause();
        self.hand_on();
        if self.consensus.is_transferring() {
            tracing::warn!(reason, "handing the leadership on");
        }
    }

    /// Hands the leadership to one of these nodes, if one can take over at once.
    pub(in crate::replica) fn prefer_as_leader(&mut self, nodes: &[NodeId]) {
        if !self.may_start_transfer() {
            return;
        }
        let able = nodes.iter().filter_map(|node| self.may_hand_over(node).ok());
        let able = able.filter(|to| self.consensus.has_room(*to) != Some(false));
        if let Some(successor) = able.min_by_key(|to| self.lag(*to)) {
            tracing::info!("handing the leadership to a member in the zone for leaders");
            self.succession.due = self.now + self.pause();
            self.begin_transfer(successor);
            self.has_more = true;
        }
    }

    fn may_start_transfer(&self) -> bool {
        self.is_leader() && self.succession.due <= self.now && !self.consensus.is_transferring()
    }

    /// Compares the disk of this leader with those of the others.
    pub(super) fn observe_pace(&mut self) {
        let consensus = &self.consensus;
        match consensus.role() == Role::Leader {
            true => self.pace.observe(
                self.now,
                consensus.last_index(),
                consensus.commit(),
                consensus.persisted_index(),
            ),
            false => self.pace.follow(),
        }
    }

    /// Asks the others whether they have room, because this replica has none.
    pub(super) fn look_for_room(&mut self) {
        if !self.consensus.followers().is_empty() {
            self.consensus.ask_for_reports();
            self.succession.room_by = self.now + self.options.consensus.heartbeat_interval;
            // The question is sent with the next turn, which should come at once.
            self.has_more = true;
        }
    }

    /// Whether the leadership may still go to a replica that has room; writes wait for that.
    pub(super) fn looks_for_room(&self) -> bool {
        !self.has_room && (self.consensus.is_transferring() || self.now < self.succession.room_by)
    }

    /// Whether enough voters have room to commit more entries. A leader that has room assumes it of the
    /// others unless they deny it; one that has none looks for a successor, and needs a confirmation.
    pub(super) fn quorum_has_room(&self) -> bool {
        if self.has_room && !self.consensus.is_any_full() {
            return true;
        }
        let has_room = |raft_id| match (self.has_room, self.consensus.has_room(raft_id)) {
            (own, _) if raft_id == self.raft_id() => own,
            (true, told) => told != Some(false),
            (false, told) => told == Some(true) && self.is_active(raft_id),
        };
        let voters = self.consensus.membership().members().filter(|member| member.voter);
        let voters: Vec<bool> = voters.map(|voter| has_room(voter.raft_id)).collect();
        voters.iter().filter(|has_room| **has_room).count() > voters.len() / 2
    }

    /// Starts to hand the leadership to the most up-to-date voter that answers. Voters that are known to have
    /// room come first.
    pub(super) fn hand_on(&mut self) {
        let voters = self.consensus.membership().members().filter(|member| member.voter);
        let others = voters.map(|member| member.raft_id).filter(|other| *other != self.raft_id());
        let others = others.filter_map(|other| {
            let has_room = self.consensus.has_room(other) == Some(true);
            Some((!has_room, self.lag(other)?, other))
        });
        if let Some((_, _, successor)) = others.min() {
            self.begin_transfer(successor);
        }
    }

    fn pause(&self) -> Duration {
        self.options.consensus.election_timeout_max * TRY_AGAIN_ELECTIONS
    }

    fn begin_transfer(&mut self, to: u64) {
        self.consensus.transfer(to);
        self.succession.under_way = self.consensus.transferee();
    }
}
