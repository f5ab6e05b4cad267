//! Decides the [`ValueWriter`] of each string that a draft changes.
//!
//! A flush must destroy nothing that a native client wrote. So any native write makes a string
//! native. A Redis command makes it a Redis client's only by creating it or by replacing its whole
//! value: after `INCR` or `APPEND`, the value still depends on its earlier writer.
//!
//! Pure. Nothing here counts as work.

use zmesh_base::feature::Feature;

use super::{Draft, DraftAccess};
use crate::kv::command::{ValueWriter, is_internal};

impl Draft<'_> {
    /// Who wrote a key of the selected database. Collections, and the databases other than 0, belong
    /// to Redis clients.
    pub(crate) fn writer(&self, key: &[u8]) -> ValueWriter {
        if self.database != 0 {
            return ValueWriter::Redis;
        }
        let string = match self.changes.get(key) {
            Some(changed) => changed.map(|new| (new.writer, new.lease)),
            None => self.version(key).map(|version| (version.writer(), version.lease)),
        };
        match string {
            None => ValueWriter::Redis,
            // No Redis command attaches a lease.
            Some((ValueWriter::Unknown, 1..)) => ValueWriter::Native,
            Some((writer, _)) => writer,
        }
    }

    /// Whether a row, by its stored name, gets a writer.
    pub(super) fn records_writer(&self, row: &[u8]) -> bool {
        !is_internal(row) && self.supports(Feature::SparingFlush)
    }

    /// The writer of a value that this draft provides whole.
    pub(super) fn own_writer(&self) -> ValueWriter {
        match self.access {
            DraftAccess::Native => ValueWriter::Native,
            DraftAccess::Redis | DraftAccess::Shrinking => ValueWriter::Redis,
            DraftAccess::Upkeep => ValueWriter::Unknown,
        }
    }

    /// The writer of a value that this draft derives from the row's present one.
    pub(super) fn writer_after_edit(&self, row: &[u8]) -> ValueWriter {
        let own = self.own_writer();
        if own == ValueWriter::Redis && self.records_writer(row) { self.writer(row) } else { own }
    }
}
