//! What a replica does when some of its own files are damaged.
//!
//! Its state in memory is right, and so is what it writes from now on, so it keeps taking part. But it may be
//! unable to send old entries or to restart, so it leads only if nobody else can.
//!
//! Pure.

use super::Core;
use crate::consensus::Log;
use crate::replica::disk::scrub::Step;
use crate::replica::machine::Machine;

impl<M: Machine, T, L: Log> Core<M, T, L> {
    /// Takes the result of a step of reading the files again.
    pub(in crate::replica) fn scrubbed(&mut self, step: &Step) {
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
                tracing::warn!(%reason, "a file of this replica cannot be read again");
                self.scrub.failed += 1;
            }
            Step::Read(bytes) => self.scrub.bytes += bytes,
        }
    }
}
