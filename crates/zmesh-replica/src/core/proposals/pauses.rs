//! Holds back commands and ticks while a cut of the whole cluster is taken.
//!
//! The pause begins when its command is proposed, so no ordinary entry follows that command in the
//! log. Pausing only helps a cut to succeed. Correctness rests on each replica, which checks that
//! its state has not changed before it pins it.
//!
//! Pure. Invariant: a pause ends at its deadline, whatever happens to the node that asked for it.

use std::time::Duration;

use zmesh_protocol::replica::copy::CopyCommand;

use super::Proposals;
use crate::consensus::Log;
use crate::core::Core;
use crate::core::operation::OpenOperation;
use crate::error::ReplicaError;
use crate::machine::StateMachine;

/// The longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(2);

impl<T> Proposals<T> {
    pub(super) fn is_cutting(&self) -> bool {
        !self.pauses.is_empty()
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Proposes a command immediately if it begins or ends a pause, and otherwise returns it.
    pub(super) fn propose_pause(
        &mut self,
        operation: OpenOperation<T>,
    ) -> Option<OpenOperation<T>> {
        let command = CopyCommand::of(&operation.bytes).filter(|_| self.machine.takes_cuts());
        let is_pause =
            matches!(command, Some(CopyCommand::Pause { .. } | CopyCommand::Resume { .. }));
        if is_pause && self.awaits_floor() {
            // A pause cannot wait in the queue. Callers repeat a command that fails in this way.
            self.reject(operation, ReplicaError::NoQuorum);
            return None;
        }
        if let Some(CopyCommand::Pause { cut, within }) = command {
            let end = self.now + within.min(PAUSE_MAX);
            self.proposals.pauses.entry(cut).or_insert(end);
            self.answers.expire_at(end);
        } else if let Some(CopyCommand::Resume { cut }) = command {
            self.proposals.pauses.remove(&cut);
        } else {
            return Some(operation);
        }
        let entry = operation.bytes.clone();
        self.propose_operations(vec![operation], vec![entry], false);
        self.release_held();
        None
    }

    pub(super) fn expire_pauses(&mut self) {
        if !self.proposals.is_cutting() {
            return;
        }
        let now = self.now;
        self.proposals.pauses.retain(|_, end| *end > now);
        match self.proposals.pauses.values().min() {
            Some(end) => self.answers.expire_at(*end),
            None => self.release_held(),
        }
    }
}
