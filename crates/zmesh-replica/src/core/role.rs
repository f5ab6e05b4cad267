//! The replica's role, and what the other parts do when it changes.
//!
//! Pure.

use super::{Core, Event};
use crate::consensus::{Log, Role};
use crate::error::ReplicaError;
use crate::id::NodeId;
use crate::machine::StateMachine;

/// The role, term and leader that the core last acted on, and the changes not yet taken.
#[derive(Debug)]
pub(super) struct RoleChanges {
    seen: Event,
    events: Vec<Event>,
}

impl RoleChanges {
    pub(super) const fn new(term: u64) -> Self {
        Self { seen: Event { role: Role::Follower, term, leader: None }, events: Vec::new() }
    }

    pub(super) fn has_leader(&self) -> bool {
        self.seen.leader.is_some()
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Whether this replica is the leader.
    pub fn is_leader(&self) -> bool {
        self.consensus.role() == Role::Leader
    }

    /// Takes the changes of role, term or leader, in order.
    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.role.events)
    }

    pub(super) fn leads(&self) -> Result<(), ReplicaError> {
        self.damage.check()?;
        if self.consensus.role() == Role::Leader { Ok(()) } else { Err(self.not_leader()) }
    }

    pub(super) fn not_leader(&self) -> ReplicaError {
        if self.consensus.live_leader().is_none() {
            return ReplicaError::NoQuorum;
        }
        ReplicaError::NotLeader { leader: self.leader() }
    }

    pub(super) fn leader(&self) -> Option<NodeId> {
        self.consensus.membership().node(self.consensus.live_leader()?).cloned()
    }

    /// Reports a change of role, term or leader. When leadership is lost, unconfirmed reads fail.
    /// Proposals keep waiting, because the log will show whether they were committed.
    pub(super) fn observe(&mut self) {
        let role = self.consensus.role();
        let term = self.consensus.term();
        let event = Event { role, term, leader: self.leader() };
        if event == self.role.seen {
            return;
        }
        let led = self.role.seen.role == Role::Leader;
        if led && (event.role, event.term) != (Role::Leader, self.role.seen.term) {
            for operation in self.reads.take_unconfirmed() {
                self.answers.push(operation.ticket, Err(self.not_leader()));
            }
            self.stamping.end_term();
            self.catch_up.end_term();
        }
        if event.role != Role::Leader {
            self.timers.follow();
        } else if !led || event.term != self.role.seen.term {
            // Committed but unapplied entries update the timers when they are applied.
            self.timers.lead(self.now, self.machine.alarms());
            if self.space.is_full() {
                self.request_space_reports();
            }
        }
        self.role.seen = event.clone();
        self.role.events.push(event);
    }
}
