//! The rows of 512 consecutive offsets, stored by column.
//!
//! Neighbouring records have similar sizes and times, so a row takes a few bytes. Removing one clears
//! a bit, and the block is packed again when three quarters are removed.
//!
//! Pure.

use std::ops::Range;
use std::sync::Arc;

use super::column::PackedColumn;
use crate::codec::Wire;

pub(super) const BLOCK_OFFSETS: u64 = 64 * WORDS as u64;
const WORDS: usize = 8;
const COLUMNS: usize = 5;

/// What the index knows of one record.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct IndexRow {
    pub(crate) offset: u64,
    /// The id of its subject.
    pub(crate) subject: u64,
    pub(crate) bytes: u64,
    pub(crate) time: u64,
    pub(crate) lifetime: RowLifetime,
    /// When it is due, or 0.
    pub(crate) due: u64,
}

/// A record's own TTL, as one number: its milliseconds, and in the lowest bit whether it is a marker.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct RowLifetime(u64);

#[derive(Clone, Debug, Default)]
pub(super) struct RowBlock {
    /// A bit for each offset that the columns have, and for each of those that still exists.
    stored: [u64; WORDS],
    live: [u64; WORDS],
    /// The number of stored rows before each word that has any.
    before: [u32; WORDS],
    columns: [PackedColumn; COLUMNS],
}

/// What a search can know of a block without reading it.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockSummary {
    pub(super) rows: u32,
    subject_bounds: (u64, u64),
}

/// A block in a snapshot or a page.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(ensure = Self::is_valid)]
pub(crate) struct PackedBlock {
    pub(super) number: u64,
    live: Vec<u64>,
    columns: Vec<PackedColumn>,
}

impl RowLifetime {
    /// Exempt from the topic's age limit.
    pub(crate) const FOREVER: Self = Self(1);

    pub(crate) fn new(millis: u64, is_marker: bool) -> Self {
        Self(millis.clamp(1, u64::MAX / 4) << 1 | u64::from(is_marker))
    }

    pub(crate) fn is_marker(self) -> bool {
        self.0 & 1 == 1
    }
}

impl IndexRow {
    /// When its own TTL ends.
    pub(super) fn expiry(&self) -> Option<u64> {
        (self.lifetime.0 > 1).then(|| self.time.saturating_add(self.lifetime.0 >> 1))
    }

    fn fields(&self) -> [u64; COLUMNS] {
        [self.subject, self.bytes, self.time, self.lifetime.0, self.due]
    }

    fn at(offset: u64, columns: &[PackedColumn], position: u32) -> Self {
        let [subject, bytes, time, lifetime, due] =
            std::array::from_fn(|column| columns[column].get(position));
        Self { offset, subject, bytes, time, lifetime: RowLifetime(lifetime), due }
    }
}

impl RowBlock {
    /// Packs rows that are in order.
    pub(super) fn of(rows: &[IndexRow]) -> Self {
        let column = |at: usize| Vec::from_iter(rows.iter().map(|row| row.fields()[at]));
        let columns = std::array::from_fn(|at| PackedColumn::of(&column(at)));
        let mut block = Self { columns, ..Self::default() };
        (0..).zip(rows).for_each(|(position, row)| block.mark(row.offset, position));
        block
    }

    pub(super) fn len(&self) -> u32 {
        self.live.iter().map(|word| word.count_ones()).sum()
    }

    pub(super) fn memory(&self) -> u64 {
        // A quarter more covers the allocator and the map.
        (size_of::<Self>() * 5 / 4 + self.columns.iter().map(PackedColumn::memory).sum::<usize>())
            as u64
    }

    /// Adds a row, unless the block has had a later one.
    pub(super) fn push(&mut self, row: &IndexRow) -> bool {
        let (word, bit) = place(row.offset);
        if self.stored[word] >= bit || self.stored[word + 1..].iter().any(|later| *later != 0) {
            return false;
        }
        self.mark(row.offset, self.columns[0].len());
        self.columns.iter_mut().zip(row.fields()).for_each(|(column, field)| column.push(field));
        true
    }

    pub(super) fn remove(&mut self, offset: u64) {
        let (word, bit) = place(offset);
        self.live[word] &= !bit;
        if self.len() * 4 < self.columns[0].len() {
            *self = Self::of(&self.rows(0));
        }
    }

    pub(super) fn get(&self, offset: u64) -> Option<IndexRow> {
        Some(IndexRow::at(offset, &self.columns, self.position(offset)?))
    }

    /// All rows, if this is the block with that number.
    pub(super) fn rows(&self, number: u64) -> Vec<IndexRow> {
        offsets_of(number).filter_map(|offset| self.get(offset)).collect()
    }

    /// The offset and the subject of the rows in a part of this block.
    pub(super) fn keys(
        self: Arc<Self>,
        offsets: Range<u64>,
    ) -> impl DoubleEndedIterator<Item = (u64, u64)> {
        offsets
            .filter_map(move |offset| Some((offset, self.columns[0].get(self.position(offset)?))))
    }

    pub(super) fn summary(&self) -> BlockSummary {
        BlockSummary { rows: self.len(), subject_bounds: self.columns[0].bounds() }
    }

    pub(super) fn packed(&self, number: u64) -> PackedBlock {
        if self.stored != self.live {
            return Self::of(&self.rows(number)).packed(number);
        }
        PackedBlock { number, live: self.live.to_vec(), columns: self.columns.to_vec() }
    }

    fn mark(&mut self, offset: u64, position: u32) {
        let (word, bit) = place(offset);
        if self.stored[word] == 0 {
            self.before[word] = position;
        }
        self.stored[word] |= bit;
        self.live[word] |= bit;
    }

    fn position(&self, offset: u64) -> Option<u32> {
        let (word, bit) = place(offset);
        let position = || self.before[word] + (self.stored[word] & (bit - 1)).count_ones();
        (self.live[word] & bit != 0).then(position)
    }
}

impl BlockSummary {
    /// Whether a row could have a subject in this range of ids.
    pub(super) fn may_hold(&self, least: u64, most: u64) -> bool {
        most >= self.subject_bounds.0 && least <= self.subject_bounds.1
    }
}

impl PackedBlock {
    pub(super) fn unpacked(self) -> Option<RowBlock> {
        let live: [u64; WORDS] = self.live.try_into().ok()?;
        let before =
            std::array::from_fn(|word| live[..word].iter().map(|it| it.count_ones()).sum());
        Some(RowBlock { stored: live, live, before, columns: self.columns.try_into().ok()? })
    }

    pub(super) fn rows(&self) -> Vec<IndexRow> {
        let is_live = |offset: &u64| self.live[place(*offset).0] & place(*offset).1 != 0;
        let offsets = offsets_of(self.number).filter(is_live);
        offsets.zip(0..).map(|(offset, at)| IndexRow::at(offset, &self.columns, at)).collect()
    }

    fn is_valid(&self) -> bool {
        let rows = || self.live.iter().map(|word| word.count_ones()).sum::<u32>();
        (self.live.len(), self.columns.len()) == (WORDS, COLUMNS)
            && self.number <= u64::MAX / BLOCK_OFFSETS
            && self.columns.iter().all(|column| column.len() == rows())
    }
}

pub(super) fn offsets_of(number: u64) -> Range<u64> {
    number * BLOCK_OFFSETS..(number * BLOCK_OFFSETS).saturating_add(BLOCK_OFFSETS)
}

fn place(offset: u64) -> (usize, u64) {
    (usize::try_from(offset % BLOCK_OFFSETS / 64).unwrap_or(0), 1 << (offset % 64))
}
