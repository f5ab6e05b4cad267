//! Keeps ranges cheap in a draft with many changes.
//!
//! A range merges the changes with the store, so it passes over each row that the draft has deleted.
//! A script that pops 100,000 members would take quadratic time. Once that has cost more than the
//! changes themselves, they are folded into a copy-on-write clone of the store, which ranges read
//! instead.
//!
//! Pure. Invariant: the clone's current rows are those of the store with the changes.

use zmesh_base::feature::Feature;

use super::{Draft, RowChanges};
use crate::mvcc::KeyStore;

/// How many changes ranges may pass over in any case, and how often over each.
const PASSED_MIN: usize = 1_024;
const PASSES_MAX: usize = 4;

static NO_CHANGES: RowChanges = RowChanges::new();

impl Draft<'_> {
    /// The rows that a range reads, and the changes on top of them.
    pub(super) fn layers(&self) -> (&KeyStore, &RowChanges) {
        self.folded.as_ref().map_or((self.store, &self.changes), |folded| (folded, &NO_CHANGES))
    }

    /// Follows a change that is about to be made.
    #[inline]
    pub(super) fn fold(&mut self, row: &[u8], value: Option<&[u8]>) {
        self.fold_if_due();
        self.folded.iter_mut().for_each(|folded| folded.overwrite(row, value));
    }

    #[inline]
    pub(super) fn fold_if_due(&mut self) {
        if self.passed.get() > PASSED_MIN + PASSES_MAX * self.changes.len() {
            self.start_folding();
        }
    }

    #[cold]
    fn start_folding(&mut self) {
        if self.folded.is_none() && self.supports(Feature::LargeRedis) {
            let folded = self.folded.insert(self.store.clone());
            for (row, new) in self.changes.iter() {
                folded.overwrite(row, new.map(|new| new.value));
            }
        }
    }
}
