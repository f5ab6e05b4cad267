//! How many entries of a stream a consumer group has read, by the rules of Valkey 8.1. They take
//! constant time, so the number is unknown while there is a deleted entry ahead of the group.
//!
//! Pure.

use super::stream_id::Id;

/// What is known about a stream without reading its entries.
pub(super) struct StreamExtent {
    pub(super) first: Id,
    pub(super) last: Id,
    pub(super) last_deleted: Id,
    pub(super) length: u64,
    pub(super) added: u64,
}

impl StreamExtent {
    /// The number of entries that were ever added up to `id`.
    pub(super) fn position(&self, id: Id) -> Option<u64> {
        if self.added == 0 || self.length == 0 && id <= self.last {
            return Some(self.added);
        }
        if id > Id::MIN && id < self.last_deleted {
            return None;
        }
        if id >= self.last {
            return (id == self.last).then_some(self.added);
        }
        let has_no_gap = self.last_deleted == Id::MIN || self.last_deleted < self.first;
        (has_no_gap && id <= self.first).then(|| {
            self.added.saturating_sub(self.length).saturating_add((id == self.first).into())
        })
    }

    fn has_gap_from(&self, id: Id) -> bool {
        self.length > 0 && self.last_deleted > Id::MIN && id <= self.last_deleted
    }

    /// The count of a group at `last` that had `read` entries, once it has also read `next`.
    pub(super) fn advance(&self, last: Id, read: Option<u64>, next: Id) -> Option<u64> {
        let read = read.filter(|_| last >= self.first && !self.has_gap_from(last));
        read.map(|read| read.saturating_add(1)).or_else(|| self.position(next))
    }

    /// The number of entries ahead of a group at `last` that has `read` entries.
    pub(super) fn lag(&self, last: Id, read: Option<u64>) -> Option<u64> {
        let read = read.filter(|_| !self.has_gap_from(last)).or_else(|| self.position(last));
        read.map(|read| self.added.saturating_sub(read))
    }
}
