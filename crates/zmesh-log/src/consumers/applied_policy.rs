//! The [`JobPolicy`] of a consumer group, with the state that it needs.
//!
//! Pure and deterministic.

use zmesh_commands::log::consumers::JobPolicy;

use super::offset_map::OffsetMap;
use super::recent_starts::RecentStarts;

/// A policy other than the default, with what it needs.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct AppliedPolicy {
    pub(super) policy: JobPolicy,
    pub(super) starts: RecentStarts,
    pub(super) key_starts: RecentStarts,
    /// The dead letters that are yet to be announced.
    pub(super) deaths: OffsetMap<()>,
}

impl AppliedPolicy {
    /// The number of entries that take memory.
    pub(super) fn tracked(&self) -> usize {
        self.starts.len() + self.key_starts.len()
    }

    pub(super) fn next_expiry(&self) -> Option<u64> {
        self.starts.next_expiry().into_iter().chain(self.key_starts.next_expiry()).min()
    }

    pub(super) fn expire(&mut self, now: u64) {
        self.starts.expire(now);
        self.key_starts.expire(now);
    }

    pub(super) fn shift(&mut self, shift: i64) {
        self.starts.shift(shift);
        self.key_starts.shift(shift);
    }
}
