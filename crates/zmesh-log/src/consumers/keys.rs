//! The keys of a range of records, as ordered consumer groups need them.
//!
//! Pure; decoding never panics.

use zmesh_base::feature::LEVEL_MAX;

use crate::codec::{List, Plain, Wire};
use crate::log::batch::Batch;
use crate::log::record::{self, InvalidRecord};
use crate::position::hash;

/// The hash that stands for a record without a key.
pub(crate) const NO_KEY: u64 = 0;
/// The maximum number of records per scan.
pub(crate) const SCAN_RECORDS_MAX: usize = 4_096;

/// Every record that the topic had from offset `from` to below `until`.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(ensure = Self::is_valid)]
pub(crate) struct ScannedKeys {
    pub(crate) from: u64,
    pub(crate) until: u64,
    /// The offset and key hash of each, in order.
    #[wire(with = List<(Plain, Plain)>)]
    pub(crate) records: Vec<(u64, u64)>,
}

impl ScannedKeys {
    /// The first keys from offset `from` on, in batches that leave out no record.
    pub(crate) fn of(from: u64, batches: &[Batch]) -> Result<Self, InvalidRecord> {
        let mut keys = Self { from, until: from, records: Vec::new() };
        for batch in batches {
            let mut offset = batch.base;
            let skimmed = record::skim(&batch.records, batch.count, LEVEL_MAX, |key| {
                if offset >= from && keys.records.len() < SCAN_RECORDS_MAX {
                    keys.records.push((offset, if key.is_empty() { NO_KEY } else { hash(key) }));
                    keys.until = offset + 1;
                }
                offset += 1;
            });
            skimmed
                .filter(|(bytes, _)| *bytes == batch.records.len())
                .ok_or(InvalidRecord::Damaged)?;
        }
        Ok(keys)
    }

    fn is_valid(&self) -> bool {
        let offsets = self.records.iter().map(|(offset, _)| *offset).chain([self.until]);
        self.records.len() <= SCAN_RECORDS_MAX
            && self.from <= self.records.first().map_or(self.until, |(offset, _)| *offset)
            && offsets.is_sorted_by(|one, other| one < other)
    }
}
