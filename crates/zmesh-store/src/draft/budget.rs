//! The work and the memory that a batch of Redis commands may use.
//!
//! Other writes wait while a batch runs, and its changes are held in memory until it ends. Every
//! replica must end it at the same point, so neither a clock nor the allocator can decide. Instead,
//! each access to a draft has a fixed cost in [`work`] and in [`memory`].
//!
//! # Example
//!
//! A command writes 100 bytes to the row `k` twice, and then reads it:
//!
//! ```text
//!         work                     memory
//! put     CHANGE + 1 + 100 = 613   CHANGE_BYTES + 101 + ROW_BYTES = 397   until the batch ends
//! put     CHANGE + 1 + 100 = 613   CHANGE_BYTES + 101             = 157   until the batch ends
//! get     LOOKUP + 1 + 100 = 229   a copy of the value            = 100   until the command ends
//! ```
//!
//! That is 1,455 units of work, or 22 steps. A pipeline starts no further command after 131,072
//! steps, and its port sends the rest as a new batch. A running command fails when the batch
//! exceeds `work-limit`, which is 50 million steps by default, or its memory.
//!
//! Pure. Below feature level 5, one fixed amount of work stands for both.
//!
//! Invariant: what a released feature level counts never changes, because each replica ends a
//! pipeline by it. The transcripts in `tests/transcript/` pin it for every command.

mod memory;
#[cfg(test)]
pub(super) mod probe;
mod work;

use super::{Draft, DraftLimit};
use crate::features::StoreFeatures;
use crate::index::StoreIndex;
use crate::mvcc::KeyStore;

use memory::DraftMemory;
use work::DraftWork;
pub(crate) use work::{LOOKUP, STEP};

/// What a draft has used, and its limits.
#[derive(Clone)]
pub(super) struct WorkBudget {
    work: DraftWork,
    memory: DraftMemory,
}

impl WorkBudget {
    pub(super) fn new(store: &KeyStore, index: &StoreIndex, features: StoreFeatures) -> Self {
        Self { work: DraftWork::new(index, features), memory: DraftMemory::new(store, features) }
    }

    pub(super) fn steps(&self) -> u64 {
        (self.work.total() / STEP) as u64
    }
}

impl Draft<'_> {
    /// Starts a command. What the previous one has allocated is free again.
    pub(crate) fn begin_command(&mut self) {
        debug_assert!(self.purge.is_none(), "a command would see the keys that a purge deletes");
        self.budget.memory.command_bytes.set(0);
        self.fold_if_due();
    }

    /// Like [`visit`](Self::visit), for work that may allocate as many bytes.
    #[inline]
    pub(crate) fn spend(&self, work: usize) -> bool {
        // Not `&&`: the work counts even if the memory is refused.
        self.hold(work) & self.visit(work)
    }

    /// The limit that a script has exceeded, counting the commands that have none of their own.
    pub(crate) fn exhausted(&self) -> Option<DraftLimit> {
        let WorkBudget { work, memory } = &self.budget;
        if work.total() > work.limited_max {
            return Some(DraftLimit::Work);
        }
        (memory.changed_bytes > memory.bytes_max).then_some(DraftLimit::Memory)
    }
}
