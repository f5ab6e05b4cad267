//! The work and the memory that a batch of Redis commands may use.
//!
//! Other writes wait while a batch runs, and its changes are held in memory until it ends. One byte
//! counts as one unit of work.
//!
//! Pure. Below feature level 5, one fixed amount of work stands for both.
//!
//! Invariant: what a released feature level counts never changes, because each replica ends a
//! pipeline by it. The transcripts in `tests/transcript/` pin it for every command.

#[cfg(test)]
pub(super) mod probe;

use std::cell::Cell;

use zmesh_base::feature::Feature;

use super::{Draft, DraftAccess, DraftLimit};
use crate::features::StoreFeatures;
use crate::index::StoreIndex;
use crate::kv::command::VALUE_BYTES_MAX;
use crate::mvcc::KeyStore;

/// The work of advancing to the next row, looking up a row, and changing a row.
pub(crate) const STEP: usize = 64;
pub(crate) const LOOKUP: usize = 2 * STEP;
const CHANGE: usize = 8 * STEP;
/// The limit below feature level 5.
const FIXED_WORK_MAX: usize = 64 << 20;
/// The work after which a batch starts no further commands.
const WORK_ENOUGH: usize = FIXED_WORK_MAX / 8;
/// The memory of a change without its name and value, and what the first change of a row adds: its
/// place in the draft, a version, an event in the history, and a part of the copied nodes.
const CHANGE_BYTES: usize = 56;
const ROW_BYTES: usize = 240;
/// A query may run beside a command, so it gets one of this many parts of the memory. One that needs
/// more runs as a command.
const QUERY_PARTS: usize = 4;
/// What a batch may always use: enough for the largest message.
const MEMORY_BYTES_MIN: usize = 4 * VALUE_BYTES_MAX;

#[derive(Clone)]
pub(super) struct WorkBudget {
    work_max: usize,
    /// Only a trial limits the work of commands that have no limit.
    free_work_max: usize,
    memory_max: usize,
    pub(super) work: Cell<usize>,
    /// The work of commands that have no limit.
    free_work: Cell<usize>,
    /// The memory of the changes, and what the running command may have allocated.
    changed_bytes: usize,
    command_bytes: Cell<usize>,
}

impl WorkBudget {
    pub(super) fn new(store: &KeyStore, index: &StoreIndex, features: StoreFeatures) -> Self {
        let (work_max, memory_max) = if features.has(Feature::LargeRedis) {
            ((index.work_limit() as usize).saturating_mul(1_000_000 * STEP), memory_max(store))
        } else {
            (FIXED_WORK_MAX, usize::MAX)
        };
        let (work, free_work, changed_bytes, command_bytes) = Default::default();
        let free_work_max = usize::MAX;
        Self { work_max, free_work_max, memory_max, work, free_work, changed_bytes, command_bytes }
    }

    pub(super) fn steps(&self) -> u64 {
        (self.all_work() / STEP) as u64
    }

    fn all_work(&self) -> usize {
        self.work.get().saturating_add(self.free_work.get())
    }
}

/// The memory that a batch may use from feature level 5 on. A member has memory for two copies of
/// the store. The second is unused, like the free space of both, and a quarter is left to queries.
fn memory_max(store: &KeyStore) -> usize {
    let bytes_max = store.limits.bytes_max;
    let free = bytes_max.saturating_sub(store.bytes());
    let bytes = bytes_max.saturating_add(free.saturating_mul(2)) / 4 * 3;
    usize::try_from(bytes).unwrap_or(usize::MAX).max(MEMORY_BYTES_MIN)
}

impl Draft<'_> {
    /// Counts work that allocates nothing, and returns whether the command may continue.
    #[inline]
    pub(crate) fn visit(&self, work: usize) -> bool {
        let budget = &self.budget;
        let total =
            if self.access == DraftAccess::Redis { &budget.work } else { &budget.free_work };
        total.set(total.get().saturating_add(work));
        if budget.work.get() > budget.work_max || total.get() > budget.free_work_max {
            self.fail(DraftLimit::Work);
        }
        self.limit.get().is_none()
    }

    /// Like [`visit`](Self::visit), for work that may allocate as many bytes.
    #[inline]
    pub(crate) fn spend(&self, work: usize) -> bool {
        self.hold(work) & self.visit(work)
    }

    /// Counts memory that the running command is about to allocate, and returns whether it may.
    #[inline]
    pub(crate) fn hold(&self, bytes: usize) -> bool {
        let WorkBudget { command_bytes, changed_bytes, memory_max, .. } = &self.budget;
        command_bytes.set(command_bytes.get().saturating_add(bytes));
        #[cfg(test)]
        self.budget.probe_peak();
        if command_bytes.get().saturating_add(*changed_bytes) > *memory_max {
            self.fail(DraftLimit::Memory);
        }
        self.limit.get().is_none()
    }

    pub(super) fn visit_change(&self, row: &[u8]) -> bool {
        self.visit(CHANGE + row.len())
    }

    /// Counts a change that writes `bytes`. The name of a deleted row does not count, so that a
    /// collection of a few large members can be deleted although it fills the store.
    pub(super) fn hold_change(&mut self, bytes: usize, is_first: bool) {
        self.budget.changed_bytes += CHANGE_BYTES + bytes + if is_first { ROW_BYTES } else { 0 };
        self.hold(0);
    }

    /// Ends every command after this much work, including one that deletes.
    pub(crate) fn limit_steps(&mut self, steps: usize) {
        (self.budget.work_max, self.budget.free_work_max) = (steps * STEP, steps * STEP);
    }

    /// Leaves most of the memory to commands.
    pub(crate) fn limit_to_query(&mut self) {
        self.budget.memory_max = (self.budget.memory_max / QUERY_PARTS).max(MEMORY_BYTES_MIN);
    }

    /// Leaves `bytes` of the memory to the spool.
    pub(crate) fn limit_beside_spool(&mut self, bytes: usize) {
        self.budget.memory_max = self.budget.memory_max.saturating_sub(bytes).max(MEMORY_BYTES_MIN);
    }

    /// Starts a command. What the previous one has allocated is free again.
    pub(crate) fn begin_command(&mut self) {
        self.budget.command_bytes.set(0);
        self.fold_if_due();
    }

    pub(crate) fn has_done_enough(&self) -> bool {
        self.budget.all_work() > WORK_ENOUGH
    }

    /// The limit that a script has exceeded, counting the commands that have none of their own.
    pub(crate) fn exhausted(&self) -> Option<DraftLimit> {
        let budget = &self.budget;
        let work = (budget.all_work() > budget.work_max).then_some(DraftLimit::Work);
        work.or_else(|| (budget.changed_bytes > budget.memory_max).then_some(DraftLimit::Memory))
    }
}
