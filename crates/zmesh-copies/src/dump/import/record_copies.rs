//! The size of the operations in which a restore writes records.
//!
//! Pure.

use crate::log::Stored;

/// The maximum size of a batch with more than one record.
pub(super) const BATCH_BYTES_MAX: usize = 256 << 10;
/// The maximum number of records per batch.
pub(super) const BATCH_RECORDS_MAX: usize = 1_000;

/// The records with offsets that are copied in one operation.
#[derive(Debug, Default)]
pub(super) struct RecordCopies {
    records: Vec<Stored>,
    bytes: usize,
}

impl RecordCopies {
    pub(super) fn has_room(&self, stored: &Stored) -> bool {
        let bytes = self.bytes + stored.record.bytes();
        bytes <= BATCH_BYTES_MAX && self.records.len() < BATCH_RECORDS_MAX
    }

    pub(super) fn push(&mut self, stored: Stored) {
        self.bytes += stored.record.bytes();
        self.records.push(stored);
    }

    pub(super) fn take(&mut self) -> Vec<Stored> {
        std::mem::take(self).records
    }
}
