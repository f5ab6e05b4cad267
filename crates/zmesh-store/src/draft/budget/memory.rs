//! The estimated memory of a draft: its changes, and what the running command allocates.
//!
//! Pure. Invariant: the limit only falls, and never below [`MEMORY_BYTES_MIN`].

use std::cell::Cell;

use zmesh_base::feature::Feature;

use crate::draft::{Draft, DraftLimit};
use crate::features::StoreFeatures;
use crate::kv::command::VALUE_BYTES_MAX;
use crate::mvcc::KeyStore;

/// The memory of a change without its name and value.
const CHANGE_BYTES: usize = 56;
/// What the first change of a row adds: its place in the draft, a version, an event in the history,
/// and a part of the copied nodes.
const ROW_BYTES: usize = 240;
/// A query may run beside a command, so it gets one of this many parts of the memory. One that
/// needs more runs as a command.
const QUERY_PARTS: usize = 4;
/// What a batch may always use: enough for the largest message.
const MEMORY_BYTES_MIN: usize = 4 * VALUE_BYTES_MAX;

#[derive(Clone)]
pub(super) struct DraftMemory {
    /// The memory of the changes, which is held until the batch ends.
    pub(super) changed_bytes: usize,
    /// What the running command may have allocated.
    pub(super) command_bytes: Cell<usize>,
    /// The limit of both together.
    pub(super) bytes_max: usize,
}

impl DraftMemory {
    pub(super) fn new(store: &KeyStore, features: StoreFeatures) -> Self {
        let bytes_max =
            if features.has(Feature::LargeRedis) { memory_max(store) } else { usize::MAX };
        Self { changed_bytes: 0, command_bytes: Cell::new(0), bytes_max }
    }

    #[inline]
    pub(super) fn held(&self) -> usize {
        self.command_bytes.get().saturating_add(self.changed_bytes)
    }

    fn lower_limit(&mut self, bytes_max: usize) {
        let bytes_max = bytes_max.max(MEMORY_BYTES_MIN);
        debug_assert!(bytes_max <= self.bytes_max, "the limit only falls");
        self.bytes_max = bytes_max;
    }
}

impl Draft<'_> {
    /// Counts memory that the running command is about to allocate, and returns whether it may.
    #[inline]
    pub(crate) fn hold(&self, bytes: usize) -> bool {
        let memory = &self.budget.memory;
        memory.command_bytes.set(memory.command_bytes.get().saturating_add(bytes));
        #[cfg(test)]
        self.budget.probe_peak();
        if memory.held() > memory.bytes_max {
            self.fail(DraftLimit::Memory);
        }
        self.limit.get().is_none()
    }

    /// Counts a change that writes `bytes`. The name of a deleted row does not count, so that a
    /// collection of a few large members can be deleted although it fills the store.
    pub(in crate::draft) fn hold_change(&mut self, bytes: usize, is_first: bool) {
        let row_bytes = if is_first { ROW_BYTES } else { 0 };
        self.budget.memory.changed_bytes += CHANGE_BYTES + bytes + row_bytes;
        // Compare the new total with the limit.
        self.hold(0);
    }

    /// Leaves most of the memory to commands.
    pub(crate) fn limit_to_query(&mut self) {
        let memory = &mut self.budget.memory;
        memory.lower_limit(memory.bytes_max / QUERY_PARTS);
    }

    /// Leaves `bytes` of the memory to the spool.
    pub(crate) fn limit_beside_spool(&mut self, bytes: usize) {
        let memory = &mut self.budget.memory;
        memory.lower_limit(memory.bytes_max.saturating_sub(bytes));
    }
}

/// The memory that a batch may use from feature level 5 on.
///
/// With 768 MiB stored under a limit of 1,024 MiB, that is (1,024 + 2 * 256) * 3 / 4 = 1,152 MiB.
fn memory_max(store: &KeyStore) -> usize {
    let bytes_max = store.limits.bytes_max;
    let free = bytes_max.saturating_sub(store.bytes());
    // A member has memory for two copies of a full store. A batch borrows the size of one copy,
    // plus the free space once for each copy.
    let spare = bytes_max.saturating_add(free.saturating_mul(2));
    // The last quarter is left to concurrent queries.
    let bytes = spare / 4 * 3;
    usize::try_from(bytes).unwrap_or(usize::MAX).max(MEMORY_BYTES_MIN)
}
