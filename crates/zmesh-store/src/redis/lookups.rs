//! Counts the keys that reading commands find and miss, for `INFO`.
//!
//! Pure.

use bytes::Bytes;

/// The lookups of one batch.
#[derive(Debug, Default)]
pub(super) struct LookupCounter {
    /// The hits and the misses.
    pub(super) counts: [u32; 2],
    is_counting: bool,
    /// A command may look at one key several times, which counts once.
    last: Option<Bytes>,
}

impl LookupCounter {
    pub(super) fn start(&mut self, name: &str, is_write: bool) {
        self.is_counting = !is_write && name != "scan" && !name.starts_with('_');
        self.last = None;
    }

    pub(super) fn count(&mut self, key: &Bytes, is_found: bool) {
        if self.is_counting && self.last.replace(key.clone()).is_none_or(|last| last != key) {
            let count = &mut self.counts[usize::from(!is_found)];
            *count = count.saturating_add(1);
        }
    }
}
