//! Reads entries: recent ones from memory, older ones from disk with checksum verification.
//!
//! Invariant: a returned entry has the requested index and the term recorded in the table, and its
//! checksum was valid when it was read. An index only says where to look.

use std::ops::Range;

use bytes::Bytes;

use super::error::WalError;
use super::outline::{BLOCK_BYTES, Block};
use super::record::{self, Damage, RecordContent, encoded_bytes};
use super::segment::{Segment, offset_of};
use super::{Entry, Wal, rescan};

/// Maximum size of one disk read, unless a single entry is larger.
const READ_BYTES_MAX: u64 = 4 << 20;
/// Bytes per step of [`Wal::check_after`].
const CHECK_BYTES: u64 = 256 << 10;

/// A read in progress.
struct ReadInProgress {
    entries: Vec<Entry>,
    /// The entries that are still wanted. Empty once the next one exceeds the byte limit.
    wanted: Range<u64>,
    bytes_left: u64,
}

impl Wal {
    /// Returns entries with `low <= index < high`: as many as fit into `bytes_max` bytes on disk,
    /// but at least one. Each entry counts as its data plus a 32-byte header and padding.
    ///
    /// Recent entries come from memory. Those from disk are verified, and share the allocation of
    /// the block they were read in.
    ///
    /// # Errors
    ///
    /// - [`WalError::Compacted`], [`WalError::OutOfRange`]: there are no such entries.
    /// - [`WalError::Corrupt`], [`WalError::Io`]: the disk does not return what was written. After
    ///   corruption, the next [open](Self::open) reads every record, and so fails too.
    pub fn entries(&self, low: u64, high: u64, bytes_max: u64) -> Result<Vec<Entry>, WalError> {
        if low < self.first_index() {
            return Err(WalError::Compacted { index: low, first: self.first_index() });
        }
        if high > self.last_index() + 1 {
            return Err(WalError::OutOfRange { high: high - 1, last: self.last_index() });
        }
        let mut reading =
            ReadInProgress { entries: Vec::new(), wanted: low..high, bytes_left: bytes_max };
        while !reading.wanted.is_empty() {
            match self.window.entry(reading.wanted.start) {
                Some(entry) if reading.admits(encoded_bytes(entry.data.len())) => {
                    reading.push(entry.clone());
                }
                Some(_) => {}
                None => self.read_from_disk(&mut reading)?,
            }
        }
        Ok(reading.entries)
    }

    /// Verifies the entries after `index` that [`Self::open`] may not have read, because they are
    /// in sealed segments.
    ///
    /// # Errors
    ///
    /// As for [`Self::entries`].
    pub fn check_after(&self, index: u64) -> Result<(), WalError> {
        let end =
            self.outline.blocks.first().map_or_else(|| self.last_index() + 1, |block| block.index);
        let mut next = self.first_index().max(index + 1);
        while next < end {
            next += self.entries(next, end, CHECK_BYTES)?.len() as u64;
        }
        Ok(())
    }

    /// Reads some of the wanted entries, with a single read of one segment.
    fn read_from_disk(&self, reading: &mut ReadInProgress) -> Result<(), WalError> {
        let (sequence, end) = self.table.segment(reading.wanted.start).expect("it is in range");
        if sequence == self.active.name.sequence {
            return self.read_blocks(&self.active, &self.outline.blocks, end, reading);
        }
        let open = self.sealed.open(&*self.disk, &self.metadata.contents().identity, sequence);
        let read = open.and_then(|it| self.read_blocks(&it.segment, &it.blocks, end, reading));
        if read.as_ref().is_err_and(WalError::is_damage) {
            rescan::require(&*self.disk, &self.dir);
        }
        read
    }

    /// Reads wanted entries below the index `end` from a segment with these blocks.
    fn read_blocks(
        &self,
        segment: &Segment,
        blocks: &[Block],
        end: u64,
        reading: &mut ReadInProgress,
    ) -> Result<(), WalError> {
        let end = end.min(reading.wanted.end);
        let begun = blocks.partition_point(|block| block.index <= reading.wanted.start);
        let place =
            begun.checked_sub(1).ok_or_else(|| segment.corrupt(0, "an entry is missing"))?;
        let first = blocks[place];
        let blocks = &blocks[place..];
        // A large block is a single record, so there is no need to read it to know its size.
        if first.bytes > BLOCK_BYTES && !reading.admits(offset_of(first.bytes)) {
            return Ok(());
        }
        let bytes_max = reading.bytes_left.min(READ_BYTES_MAX) + u64::from(BLOCK_BYTES);
        let is_read =
            |block: &Block| block.index < end && u64::from(block.end() - first.offset) <= bytes_max;
        let count = blocks.partition_point(is_read).max(1);
        let mut bytes = vec![0; offset_of(blocks[count - 1].end() - first.offset)];
        let read = segment.file.read_at(&mut bytes, u64::from(first.offset));
        read.map_err(WalError::io("read", &segment.path))?;
        let bytes = Bytes::from(bytes);
        for (place, block) in blocks[..count].iter().enumerate() {
            let end = blocks.get(place + 1).map_or(end, |next| next.index.min(end));
            let records = bytes.slice(offset_of(block.offset - first.offset)..);
            self.read_records(segment, *block, &records, end, reading)?;
        }
        Ok(())
    }

    /// Takes the wanted entries below the index `end` from a block that `records` starts with.
    fn read_records(
        &self,
        segment: &Segment,
        block: Block,
        records: &Bytes,
        end: u64,
        reading: &mut ReadInProgress,
    ) -> Result<(), WalError> {
        let mut at = 0;
        for index in block.index..end {
            let rest = records.get(at..).unwrap_or_default();
            let offset = offset_of(block.offset) + at;
            if index < reading.wanted.start {
                let bytes = record::padded_bytes(rest, segment.seed);
                at += bytes.ok_or_else(|| segment.corrupt(offset, Damage::Header))?;
                continue;
            }
            if reading.wanted.is_empty() {
                break;
            }
            let parsed = record::parse(rest, segment.seed);
            let (record, bytes) = parsed.map_err(|damage| segment.corrupt(offset, damage))?;
            let is_expected = record.index == index && Some(record.term) == self.term(index);
            let (RecordContent::Entry(kind), true) = (record.content, is_expected) else {
                return Err(segment.corrupt(offset, "the record is not the expected entry"));
            };
            if reading.admits(bytes) {
                let data = records.slice_ref(record.payload);
                reading.push(Entry { term: record.term, index, kind, data });
            }
            at += bytes;
        }
        Ok(())
    }
}

impl ReadInProgress {
    /// Whether the next entry, which has `bytes` bytes on disk, fits. If not, the read ends.
    fn admits(&mut self, bytes: usize) -> bool {
        let fits = self.entries.is_empty() || bytes as u64 <= self.bytes_left;
        if !fits {
            self.wanted.end = self.wanted.start;
        }
        fits
    }

    fn push(&mut self, entry: Entry) {
        self.bytes_left = self.bytes_left.saturating_sub(encoded_bytes(entry.data.len()) as u64);
        self.wanted.start += 1;
        self.entries.push(entry);
    }
}
