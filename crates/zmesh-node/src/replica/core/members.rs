//! Adds, promotes and removes members on request.
//!
//! One member and one step at a time: a new member starts as a learner and becomes a voter only when it has
//! nearly everything; a leader that is to be removed hands the leadership over first. A change that would
//! leave too few responsive voters is refused.
//!
//! Pure.

use super::{Core, Operation};
use crate::consensus::membership::{Change, Member};
use crate::consensus::{FollowerState, Log, ProposeError};
use crate::id::NodeId;
use crate::replica::error::ReplicaError;
use crate::replica::machine::Machine;
use crate::time::Time;

/// A requested change of members.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum MemberChange {
    /// Add a member that receives all entries but does not vote.
    AddLearner {
        /// Its name.
        node: NodeId,
        /// The raft id of its directory.
        raft_id: u64,
    },
    /// Make a learner a voter.
    Promote(NodeId),
    /// Remove a member for good.
    Remove(NodeId),
    /// Replace a member's old raft id by that of its new directory, as a learner.
    Replace {
        /// Its name.
        node: NodeId,
        /// The raft id of its old directory.
        former: u64,
        /// The raft id of its new directory.
        raft_id: u64,
    },
    /// Make a voter the leader.
    Transfer(NodeId),
}

impl<M: Machine, T, L: Log> Core<M, T, L> {
    /// Accepts a change of members, or answers at once why not. A change that is already in effect is
    /// answered as done. To remove the leader itself, the leadership is handed over first, and the answer is
    /// [`ReplicaError::NotLeader`], so that the next leader is asked.
    ///
    /// At the deadline the answer is [`ReplicaError::QuorumFailed`], and the change may still be made. A
    /// transfer to a voter that does not answer is refused, and one that takes longer than an election
    /// timeout is given up; both are answered with [`ReplicaError::MemberLags`].
    pub fn change_member(&mut self, change: MemberChange, deadline: Time, ticket: T) {
        if let Err(error) = self.leads() {
            return self.answer(ticket, Err(error));
        }
        // During a change both memberships count, so one name may stand for two members.
        let is_joint = self.consensus.membership().is_joint();
        if is_joint && !matches!(change, MemberChange::Transfer(_)) {
            return self.answer(ticket, Err(ReplicaError::ChangePending));
        }
        let wanted = match change {
            MemberChange::Replace { node, former, raft_id } => {
                return match self.may_replace(&node, former, raft_id) {
                    Ok(changes) if changes.is_empty() => self.answer_done(ticket),
                    Ok(changes) => self.propose_changes(&changes, deadline, ticket),
                    Err(error) => self.answer(ticket, Err(error)),
                };
            }
            MemberChange::AddLearner { node, raft_id } => self.may_add(node, raft_id),
            MemberChange::Promote(node) => self.may_promote(&node),
            MemberChange::Remove(node) => self.may_remove(&node),
            MemberChange::Transfer(node) => return self.hand_over(&node, deadline, ticket),
        };
        match wanted {
            Ok(Some(change)) => self.propose_changes(&[change], deadline, ticket),
            Ok(None) => self.answer_done(ticket),
            Err(error) => self.answer(ticket, Err(error)),
        }
    }

    pub(super) fn member(&self, node: &NodeId) -> Result<Member, ReplicaError> {
        let mut members = self.consensus.membership().members();
        let member = members.find(|member| member.node == *node);
        member.ok_or_else(|| ReplicaError::MemberUnknown { node: node.clone() })
    }

    fn may_add(&self, node: NodeId, raft_id: u64) -> Result<Option<Change>, ReplicaError> {
        let mut members = self.consensus.membership().members();
        match members.find(|member| member.node == node || member.raft_id == raft_id) {
            // The node announced this raft id before the removal; a new directory needs a new one.
            None if self.consensus.was_removed(raft_id) => {
                Err(ReplicaError::MemberUnknown { node })
            }
            None => Ok(Some(Change::Add(Member { raft_id, node, voter: false }))),
            Some(member) if member.node == node && member.raft_id == raft_id => Ok(None),
            Some(member) => Err(ReplicaError::MemberExists { node: member.node }),
        }
    }

    fn may_promote(&self, node: &NodeId) -> Result<Option<Change>, ReplicaError> {
        let member = self.member(node)?;
        if member.voter {
            return Ok(None);
        }
        match self.lag(member.raft_id).is_some_and(|lag| lag <= self.options.promote_lag_max) {
            true => Ok(Some(Change::Add(Member { voter: true, ..member }))),
            false => Err(self.lags(member)),
        }
    }

    /// The error for a member that lacks too many entries for its new role, or does not answer.
    pub(super) fn lags(&self, member: Member) -> ReplicaError {
        let lag = self.lag(member.raft_id).unwrap_or_else(|| self.consensus.last_index());
        let lag_max = self.options.promote_lag_max;
        ReplicaError::MemberLags { node: member.node, lag, lag_max }
    }

    fn may_remove(&mut self, node: &NodeId) -> Result<Option<Change>, ReplicaError> {
        let member = self.member(node)?;
        if !member.voter {
            return Ok(Some(Change::Remove(member.raft_id)));
        }
        self.spare(&member)?;
        if member.raft_id != self.raft_id() {
            return Ok(Some(Change::Remove(member.raft_id)));
        }
        self.hand_on();
        Err(ReplicaError::NotLeader { leader: None })
    }

    /// Whether the other voters can form a quorum without this one.
    fn spare(&self, member: &Member) -> Result<(), ReplicaError> {
        let others = self.consensus.membership().members();
        let others = others.filter(|other| other.voter && other.raft_id != member.raft_id);
        let others: Vec<u64> = others.map(|other| other.raft_id).collect();
        let answering = others.iter().filter(|other| self.is_active(**other)).count();
        if answering <= others.len() / 2 {
            let (node, voters) = (member.node.clone(), others.len());
            return Err(ReplicaError::QuorumAtRisk { node, answering, voters });
        }
        Ok(())
    }

    /// The replacement is one step, so that the node is a member all the time, and a repeated request cannot
    /// remove its new raft id.
    fn may_replace(
        &self,
        node: &NodeId,
        former: u64,
        raft_id: u64,
    ) -> Result<Vec<Change>, ReplicaError> {
        let mut members = self.consensus.membership().members();
        let member = members.find(|member| member.node == *node);
        let unknown = || ReplicaError::DirectoryUnknown { node: node.clone() };
        let member = member.ok_or_else(unknown)?;
        if member.raft_id == raft_id {
            return Ok(Vec::new());
        }
        let is_used = self.consensus.was_removed(raft_id);
        if member.raft_id != former || former == self.raft_id() || is_used {
            return Err(unknown());
        }
        if member.voter {
            self.spare(&member)?;
        }
        let learner = Member { raft_id, node: node.clone(), voter: false };
        Ok(vec![Change::Remove(former), Change::Add(learner)])
    }

    fn propose_changes(&mut self, changes: &[Change], deadline: Time, ticket: T) {
        match self.consensus.propose_changes(changes) {
            Ok(at) => {
                self.expire_at(deadline);
                let operation = Operation::new(bytes::Bytes::new(), deadline, ticket);
                self.proposed.insert(at, operation);
            }
            Err(ProposeError::NotLeader) => self.answer(ticket, Err(self.not_leader())),
            Err(ProposeError::ChangePending) => {
                self.answer(ticket, Err(ReplicaError::ChangePending));
            }
            Err(_) => self.answer(ticket, Err(ReplicaError::ProposalsFull)),
        }
    }

    pub(super) fn answer_done(&mut self, ticket: impl Into<Option<T>>) {
        self.answer_query(ticket, bytes::Bytes::new());
    }

    pub(super) fn is_active(&self, raft_id: u64) -> bool {
        raft_id == self.raft_id() || self.lag(raft_id).is_some()
    }

    /// Entries that a follower lacks; none if it does not answer or waits for a snapshot.
    pub(super) fn lag(&self, raft_id: u64) -> Option<u64> {
        let followers = self.consensus.followers();
        let follower = followers.iter().find(|follower| follower.raft_id == raft_id)?;
        let answers = follower.active && follower.state != FollowerState::Snapshot;
        answers.then_some(follower.lag)
    }
}
