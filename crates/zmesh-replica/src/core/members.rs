//! Membership changes: adding, promoting and removing members.
//!
//! Changes affect one member and one step at a time. A new member starts as a learner and is
//! promoted only when it has nearly caught up. A leader that is to be removed transfers leadership
//! first. A change that would leave too few responsive voters is rejected.
//!
//! Pure.

use super::Core;
use crate::consensus::membership::{Change, Member};
use crate::consensus::{FollowerState, Log, ProposeError};
use crate::error::ReplicaError;
use crate::id::NodeId;
use crate::machine::StateMachine;
use crate::time::Time;

/// The most committed data that a learner may lack when it is promoted, however few entries that is.
const PROMOTE_LAG_BYTES_MAX: u64 = 8 << 20;

/// A requested membership change.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum MemberChange {
    /// Add a member that receives all entries but does not vote.
    AddLearner {
        /// The name of the new member.
        node: NodeId,
        /// The Raft id of the new member's data directory.
        raft_id: u64,
    },
    /// Promote a learner to a voter.
    Promote(NodeId),
    /// Remove a member permanently.
    Remove(NodeId),
    /// Replace a member's old Raft id with the id of its new data directory, which joins as a
    /// learner.
    Replace {
        /// The name of the member.
        node: NodeId,
        /// The Raft id of the old data directory.
        former: u64,
        /// The Raft id of the new data directory.
        raft_id: u64,
    },
    /// Transfer leadership to a voter.
    Transfer(NodeId),
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Accepts a membership change, or rejects it immediately. A change that is already in effect
    /// succeeds. A request to remove the leader itself starts a leadership transfer and returns
    /// [`ReplicaError::NotLeader`], so that the caller retries at the next leader.
    ///
    /// At the deadline the result is [`ReplicaError::QuorumFailed`], and the change may still take
    /// effect. A transfer to an unresponsive voter is rejected, and one that takes longer than an
    /// election timeout is aborted; both return [`ReplicaError::MemberLags`].
    pub fn change_member(&mut self, change: MemberChange, deadline: Time, ticket: T) {
        if let Err(error) = self.leads() {
            return self.answers.push(ticket, Err(error));
        }
        // A joint configuration includes both memberships, so one name may refer to two members.
        let is_joint = self.consensus.membership().is_joint();
        if is_joint && !matches!(change, MemberChange::Transfer(_)) {
            return self.answers.push(ticket, Err(ReplicaError::ChangePending));
        }
        let wanted = match change {
            MemberChange::Replace { node, former, raft_id } => {
                return match self.may_replace(&node, former, raft_id) {
                    Ok(changes) if changes.is_empty() => self.answer_done(ticket),
                    Ok(changes) => self.propose_changes(&changes, deadline, ticket),
                    Err(error) => self.answers.push(ticket, Err(error)),
                };
            }
            MemberChange::AddLearner { node, raft_id } => self.may_add(node, raft_id),
            MemberChange::Promote(node) => self.may_promote(&node),
            MemberChange::Remove(node) => self.may_remove(&node),
            MemberChange::Transfer(node) => return self.request_transfer(&node, deadline, ticket),
        };
        match wanted {
            Ok(Some(change)) => self.propose_changes(&[change], deadline, ticket),
            Ok(None) => self.answer_done(ticket),
            Err(error) => self.answers.push(ticket, Err(error)),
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
            // The node still announces a Raft id that was removed. Removed ids are never reused.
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
        let lag = self.lag(member.raft_id).filter(|lag| *lag <= self.options.promote_lag_max);
        let Some(lag) = lag else { return Err(self.lags(member)) };
        let matched = self.consensus.last_index().saturating_sub(lag);
        match self.consensus.fitting_after(matched, PROMOTE_LAG_BYTES_MAX) {
            None => Ok(Some(Change::Add(Member { voter: true, ..member }))),
            Some(lag_max) => Err(ReplicaError::MemberLags { node: member.node, lag, lag_max }),
        }
    }

    /// The error for a member that is too far behind for its new role, or is unresponsive.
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
        self.check_quorum_without(&member)?;
        if member.raft_id != self.raft_id() {
            return Ok(Some(Change::Remove(member.raft_id)));
        }
        self.transfer_to_best_voter();
        Err(ReplicaError::NotLeader { leader: None })
    }

    /// Checks that the remaining voters can form a quorum without `member`.
    fn check_quorum_without(&self, member: &Member) -> Result<(), ReplicaError> {
        let others = self.consensus.membership().members();
        let others = others.filter(|other| other.voter && other.raft_id != member.raft_id);
        let others: Vec<u64> = others.map(|other| other.raft_id).collect();
        let answering = others.iter().filter(|other| self.is_active(**other)).count();
        if answering <= others.len() / 2 {
            let node = member.node.clone();
            let voters = others.len();
            return Err(ReplicaError::QuorumAtRisk { node, answering, voters });
        }
        Ok(())
    }

    /// Validates the replacement of a Raft id. The removal and the addition form one change, so
    /// that the node remains a member throughout and a retried request cannot remove its new Raft
    /// id.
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
            self.check_quorum_without(&member)?;
        }
        let learner = Member { raft_id, node: node.clone(), voter: false };
        Ok(vec![Change::Remove(former), Change::Add(learner)])
    }

    fn propose_changes(&mut self, changes: &[Change], deadline: Time, ticket: T) {
        match self.consensus.propose_changes(changes) {
            Ok(at) => {
                self.answers.expire_at(deadline);
                self.proposals.await_change(at, deadline, ticket);
            }
            Err(ProposeError::NotLeader) => self.answers.push(ticket, Err(self.not_leader())),
            Err(ProposeError::ChangePending) => {
                self.answers.push(ticket, Err(ReplicaError::ChangePending));
            }
            Err(_) => self.answers.push(ticket, Err(ReplicaError::ProposalsFull)),
        }
    }

    pub(super) fn answer_done(&mut self, ticket: impl Into<Option<T>>) {
        self.answer_query(ticket, self.applier.index(), Ok(bytes::Bytes::new()));
    }

    pub(super) fn is_active(&self, raft_id: u64) -> bool {
        raft_id == self.raft_id() || self.lag(raft_id).is_some()
    }

    /// The number of entries a follower is behind; `None` if it is unresponsive or waiting for a
    /// snapshot.
    pub(super) fn lag(&self, raft_id: u64) -> Option<u64> {
        let followers = self.consensus.followers();
        let follower = followers.iter().find(|follower| follower.raft_id == raft_id)?;
        let answers = follower.active && follower.state != FollowerState::Snapshot;
        answers.then_some(follower.lag)
    }
}
