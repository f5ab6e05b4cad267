//! Whether a replica still receives the log, and may therefore report that there is nothing new.
//!
//! A replica that is removed, cut off or unable to write would hold blocking queries forever. It
//! rejects them instead, and their clients ask another replica. A grace period covers elections.
//!
//! Pure.

use std::time::Duration;

use crate::consensus::Log;
use crate::core::Core;
use crate::error::ReplicaError;
use crate::machine::StateMachine;
use crate::time::Time;

/// Tracks for how long a replica has not been advancing.
#[derive(Debug)]
pub(super) struct LeaderContact {
    grace: Duration,
    stalled_since: Option<Time>,
    /// The persisted index at the last turn.
    persisted: u64,
}

impl LeaderContact {
    pub(super) fn new(now: Time, grace: Duration) -> Self {
        Self { grace, stalled_since: Some(now), persisted: 0 }
    }

    pub(super) fn is_lost(&self, now: Time) -> bool {
        self.stalled_since.is_some_and(|since| now - since >= self.grace)
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Rejects the blocking queries once contact is lost.
    pub(in crate::core) fn observe_contact(&mut self) {
        let persisted = self.consensus.persisted_index();
        let has_written =
            std::mem::replace(&mut self.reads.contact.persisted, persisted) != persisted;
        let writes =
            !self.space.is_full() && (has_written || persisted >= self.consensus.last_index());
        if self.is_leader() || (writes && self.role.has_leader()) {
            self.reads.contact.stalled_since = None;
            return;
        }
        self.reads.contact.stalled_since.get_or_insert(self.now);
        if self.reads.contact.is_lost(self.now) {
            for operation in self.reads.blocking.take_all() {
                self.reads.count -= 1;
                self.answers.push(operation.ticket, Err(ReplicaError::NoQuorum));
            }
        }
    }
}
