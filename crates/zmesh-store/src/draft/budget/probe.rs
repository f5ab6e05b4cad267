//! Lets tests see exactly what a draft has counted. The store reports only its work, in steps.

use std::cell::Cell;

use super::WorkBudget;

thread_local! {
    static COUNTED: Cell<Option<Counted>> = const { Cell::new(None) };
    static PEAK_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// What a draft has counted, and its limits.
#[derive(Clone, Copy)]
pub(crate) struct Counted {
    pub(crate) work: usize,
    pub(crate) free_work: usize,
    pub(crate) work_max: usize,
    pub(crate) changed_bytes: usize,
    /// The most memory that was compared with the limit.
    pub(crate) peak_bytes: usize,
    pub(crate) memory_max: usize,
}

impl Counted {
    /// Observes the first draft that `apply` finishes. Later ones, as in a purge, decide nothing.
    pub(crate) fn during<T>(apply: impl FnOnce() -> T) -> (T, Self) {
        COUNTED.set(None);
        PEAK_BYTES.set(0);
        (apply(), COUNTED.get().expect("a draft has finished"))
    }
}

impl WorkBudget {
    pub(super) fn probe_peak(&self) {
        PEAK_BYTES.set(PEAK_BYTES.get().max(self.memory.held()));
    }

    pub(in crate::draft) fn probe_totals(&self) {
        let counted = Counted {
            work: self.work.limited.get(),
            free_work: self.work.free.get(),
            work_max: self.work.limited_max,
            changed_bytes: self.memory.changed_bytes,
            peak_bytes: PEAK_BYTES.get(),
            memory_max: self.memory.bytes_max,
        };
        COUNTED.set(COUNTED.get().or(Some(counted)));
    }
}
