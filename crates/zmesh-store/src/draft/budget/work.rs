//! The work of a draft, which stands for its time. One byte counts as one unit.
//!
//! Pure.

use std::cell::Cell;

use zmesh_base::feature::Feature;

use crate::draft::{Draft, DraftAccess, DraftLimit};
use crate::features::StoreFeatures;
use crate::index::StoreIndex;

/// The work of advancing to the next row.
pub(crate) const STEP: usize = 64;
/// The work of looking up a row.
pub(crate) const LOOKUP: usize = 2 * STEP;
/// The work of changing a row.
const CHANGE: usize = 8 * STEP;
/// The limit below feature level 5.
const FIXED_WORK_MAX: usize = 64 << 20;
/// The work after which a batch starts no further commands.
const WORK_ENOUGH: usize = FIXED_WORK_MAX / 8;

/// The counters are cells, because reads count too.
#[derive(Clone)]
pub(super) struct DraftWork {
    /// The work with [`DraftAccess::Redis`].
    pub(super) limited: Cell<usize>,
    pub(super) limited_max: usize,
    /// All other work, such as that of deletions, which must succeed at any size.
    pub(super) free: Cell<usize>,
    /// Unlimited, except in a [trial](Draft::limit_steps).
    free_max: usize,
}

impl DraftWork {
    pub(super) fn new(index: &StoreIndex, features: StoreFeatures) -> Self {
        let limited_max = if features.has(Feature::LargeRedis) {
            // The setting is in millions of steps.
            (index.work_limit() as usize).saturating_mul(1_000_000 * STEP)
        } else {
            FIXED_WORK_MAX
        };
        Self { limited: Cell::new(0), limited_max, free: Cell::new(0), free_max: usize::MAX }
    }

    pub(super) fn total(&self) -> usize {
        self.limited.get().saturating_add(self.free.get())
    }
}

impl Draft<'_> {
    /// Counts work that allocates nothing, and returns whether the command may continue.
    #[inline]
    pub(crate) fn visit(&self, work: usize) -> bool {
        let DraftWork { limited, limited_max, free, free_max } = &self.budget.work;
        debug_assert!(limited_max <= free_max, "a deletion may do as much as any other command");
        let counter = if self.access == DraftAccess::Redis { limited } else { free };
        counter.set(counter.get().saturating_add(work));
        if limited.get() > *limited_max || counter.get() > *free_max {
            self.fail(DraftLimit::Work);
        }
        self.limit.get().is_none()
    }

    pub(in crate::draft) fn visit_change(&self, row: &[u8]) -> bool {
        self.visit(CHANGE + row.len())
    }

    /// Runs `read`, and then takes back the limited work that it has counted.
    #[inline]
    pub(in crate::draft) fn refunding<T>(&self, read: impl FnOnce() -> T) -> T {
        let before = self.budget.work.limited.get();
        let found = read();
        self.budget.work.limited.set(before);
        found
    }

    /// Ends every command after this much work, including one that deletes. Such a trial shows
    /// whether a batch is slow.
    pub(crate) fn limit_steps(&mut self, steps: usize) {
        self.budget.work.limited_max = steps * STEP;
        self.budget.work.free_max = steps * STEP;
    }

    /// Whether a pipeline leaves its remaining commands to another batch.
    pub(crate) fn has_done_enough(&self) -> bool {
        self.budget.work.total() > WORK_ENOUGH
    }
}
