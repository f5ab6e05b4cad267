//! Handles corruption that scrubbing finds in a replica's own files.
//!
//! The in-memory state and future writes are still correct, so the replica keeps participating. But
//! it may be unable to send old entries or to restart, so it leads only if no other replica can.
//!
//! Pure.

use super::Core;
use crate::consensus::Log;
use crate::disk::scrub::Step;
use crate::machine::Machine;

impl<M: Machine, T, L: Log> Core<M, T, L> {
    /// Handles the result of a scrub step.
    pub(crate) fn scrubbed(&mut self, step: &Step) {
        match step {
            Step::Damaged { reason } => {
                tracing::error!(%reason, "a file of this replica is damaged");
                self.scrub.damaged += 1;
                self.scrub.damage.get_or_insert_with(|| reason.clone());
                // If the damaged file is a snapshot, a new one replaces it.
                self.snapshots.want();
            }
            Step::Ended => self.scrub.passes += 1,
            Step::Failed { reason } => {
                tracing::warn!(%reason, "failed to read a file during scrubbing");
                self.scrub.failed += 1;
            }
            Step::Read(bytes) => self.scrub.bytes += bytes,
        }
    }
}
