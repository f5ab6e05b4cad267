//! What a replica does about failed writes, a diverged state and corrupt files.
//!
//! The first two stop it for good. If scrubbing or a read finds corruption, the in-memory state and
//! future writes are still correct, so the replica keeps participating. But it may be unable to send
//! old entries or to restart, so it leads only if no other replica can.
//!
//! Pure. Invariant: after a failure, every operation is answered with it.

use std::cell::Cell;

use super::Core;
use crate::applied_log::FailedRead;
use crate::consensus::Log;
use crate::disk::scrub::ScrubStep;
use crate::error::ReplicaError;
use crate::machine::StateMachine;
use crate::status::Scrub;

/// What is known to be wrong with this replica.
#[derive(Debug, Default)]
pub(super) struct KnownDamage {
    /// Why the core has stopped.
    failure: Option<String>,
    /// Whether it has stopped because the state or the files are corrupt.
    is_condemned: bool,
    scrub: Scrub,
    failed_read: Cell<Option<FailedRead>>,
}

impl KnownDamage {
    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Fails if the core has stopped.
    pub(super) fn check(&self) -> Result<(), ReplicaError> {
        self.failure
            .as_ref()
            .map_or(Ok(()), |reason| Err(ReplicaError::Io { reason: reason.clone() }))
    }

    pub(super) fn scrub(&self) -> &Scrub {
        &self.scrub
    }

    pub(super) fn failed_read(&self) -> &Cell<Option<FailedRead>> {
        &self.failed_read
    }
}

impl<M: StateMachine, T, L: Log> Core<M, T, L> {
    /// Takes the latest read of the state machine that has failed, unless damage is known already.
    /// The driver scrubs its entries.
    pub(crate) fn take_failed_read(&mut self) -> Option<FailedRead> {
        self.damage.failed_read.take().filter(|_| self.damage.scrub.damage.is_none())
    }

    /// Handles the result of a scrub step.
    pub(crate) fn scrubbed(&mut self, step: &ScrubStep) {
        match step {
            ScrubStep::Damaged { reason } => {
                tracing::error!(%reason, "a file of this replica is damaged");
                self.damage.scrub.damaged += 1;
                self.damage.scrub.damage.get_or_insert_with(|| reason.clone());
                // If the damaged file is a snapshot, a new one replaces it.
                self.snapshots.want();
                self.has_more = true;
            }
            ScrubStep::Ended => self.damage.scrub.passes += 1,
            ScrubStep::Failed { reason } => {
                tracing::warn!(%reason, "failed to read a file during scrubbing");
                self.damage.scrub.failed += 1;
            }
            ScrubStep::Read(bytes) => self.damage.scrub.bytes += bytes,
        }
    }

    /// Stops the core permanently after a failed write or sync. No pending operation may be
    /// acknowledged.
    pub fn fail(&mut self, reason: String) {
        if self.damage.has_failed() {
            return;
        }
        self.damage.failure = Some(reason.clone());
        self.persists.clear();
        self.has_more = false;
        self.timers.follow();
        self.fail_operations(&ReplicaError::Io { reason });
    }

    /// Stops the replica permanently because its state has diverged or its files are corrupt. See
    /// [`Self::is_condemned`].
    pub fn condemn(&mut self, reason: String) {
        if !self.damage.has_failed() {
            tracing::error!(%reason, "stopping this replica because it is damaged");
            self.damage.is_condemned = true;
            self.fail(reason);
        }
    }

    /// Whether the replica has stopped because of corruption, which a restart would not fix.
    pub fn is_condemned(&self) -> bool {
        self.damage.is_condemned
    }

    /// The reason the replica stopped, if it has.
    pub fn failure(&self) -> Option<&str> {
        self.damage.failure.as_deref()
    }
}
