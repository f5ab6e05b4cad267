//! The size of the operations in which a restore writes records.
//!
//! Pure.

use zmesh_protocol::headers::Headers;
use zmesh_protocol::internals::*;

use crate::log::Stored;

/// The maximum size of a batch with more than one record.
pub(super) const BATCH_BYTES_MAX: usize = 256 << 10;
/// The maximum number of records per batch.
pub(super) const BATCH_RECORDS_MAX: usize = 1_000;

/// The records with offsets that are copied in one operation.
#[derive(Debug, Default)]
pub(super) struct RecordCopies {
    records: Vec<(Stored, Headers)>,
    bytes: usize,
}

impl RecordCopies {
    pub(super) fn has_room(&self, stored: &Stored, headers: &Headers) -> bool {
        let bytes = self.bytes + stored.record.bytes() + headers.as_bytes().len();
        bytes <= BATCH_BYTES_MAX && self.records.len() < BATCH_RECORDS_MAX
    }

    pub(super) fn push(&mut self, stored: Stored, headers: Headers) {
        self.bytes += stored.record.bytes() + headers.as_bytes().len();
        self.records.push((stored, headers));
    }

    pub(super) fn take(&mut self) -> Vec<(Stored, Headers)> {
        std::mem::take(self).records
    }
}
