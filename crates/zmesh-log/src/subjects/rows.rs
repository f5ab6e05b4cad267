//! The rows of a subject index, and what is derived from them.
//!
//! Pure. Invariants: each row's subject has an entry, and an id is never used again.

use std::ops::Range;

use super::block::{BLOCK_OFFSETS, IndexRow, RowBlock, offsets_of};
use super::blocks::{BlockSlot, RowBlocks};
use super::entry::{SUBJECT_BYTES, StoredSubject, SubjectEntry};
use super::pages::IndexPager;
use crate::cow;

/// The memory of a timer.
const TIMER_BYTES: u64 = 40;

#[derive(Clone, Debug, Default)]
pub(crate) struct IndexRows {
    pub(super) blocks: RowBlocks,
    pub(super) subjects: cow::Map<u64, SubjectEntry>,
    pub(super) names: cow::Map<StoredSubject, u64>,
    pub(super) next_subject: u64,
    /// The subjects that may have no row, while blocks are being replaced.
    unused: Vec<u64>,
    /// The time and offset of each row with a TTL, and of each that becomes due.
    pub(crate) expiries: cow::SortedSet<(u64, u64)>,
    pub(crate) dues: cow::SortedSet<(u64, u64)>,
    pub(crate) first: Option<u64>,
    pub(crate) count: u64,
    pub(crate) bytes: u64,
    subject_memory: u64,
}

impl IndexRows {
    pub(crate) fn get(&self, offset: u64) -> Option<IndexRow> {
        self.blocks.get(offset / BLOCK_OFFSETS)?.get(offset)
    }

    /// The offset and the subject of each row in a range.
    pub(crate) fn keys(&self, offsets: Range<u64>) -> impl DoubleEndedIterator<Item = (u64, u64)> {
        self.parts(offsets).flat_map(|(block, part)| block.load().keys(part))
    }

    /// Each block that a range touches, with its part of the range.
    pub(super) fn parts(
        &self,
        offsets: Range<u64>,
    ) -> impl DoubleEndedIterator<Item = (&BlockSlot, Range<u64>)> {
        let start = offsets.start.max(self.first.unwrap_or(0));
        let end = offsets.end.max(start);
        let numbers = start / BLOCK_OFFSETS..end.div_ceil(BLOCK_OFFSETS);
        self.blocks.slots.range(numbers).map(move |(number, block)| {
            let all = offsets_of(*number);
            (block, all.start.max(start)..all.end.min(end))
        })
    }

    /// The offset and the subject of the rows at some places, in the blocks that can have these ids.
    pub(super) fn keys_near(
        &self,
        places: impl DoubleEndedIterator<Item = Range<u64>>,
        least: u64,
        most: u64,
    ) -> impl DoubleEndedIterator<Item = (u64, u64)> {
        places
            .flat_map(|place| self.parts(place))
            .filter(move |(block, _)| block.summary().may_hold(least, most))
            .flat_map(|(block, part)| block.load().keys(part))
    }

    /// The offsets of a subject's rows before `until`.
    pub(super) fn offsets(&self, id: u64, until: u64) -> impl DoubleEndedIterator<Item = u64> {
        let places = self.subjects.get(&id).into_iter().flat_map(move |it| it.places(0..until));
        self.keys_near(places, id, id).filter(move |it| it.1 == id).map(|it| it.0)
    }

    pub(crate) fn subject_count(&self) -> u64 {
        self.names.len() as u64
    }

    pub(crate) fn id(&self, subject: &[u8]) -> Option<u64> {
        self.names.get(subject).copied()
    }

    pub(crate) fn name(&self, id: u64) -> &[u8] {
        self.subjects.get(&id).map_or(&[], |it| &it.name.0)
    }

    pub(crate) fn count_of(&self, id: u64) -> u64 {
        self.subjects.get(&id).map_or(0, |it| it.count)
    }

    /// The offset of a subject's oldest row. The next search starts there.
    pub(crate) fn oldest_of(&mut self, id: u64) -> Option<u64> {
        let oldest = self.offsets(id, u64::MAX).next()?;
        self.subjects.get_mut(&id)?.span.start = oldest;
        Some(oldest)
    }

    pub(super) fn memory(&self) -> u64 {
        let timers = (self.expiries.len() + self.dues.len()) as u64;
        self.subject_memory + self.blocks.memory() + timers * TIMER_BYTES
    }

    /// Leaves some memory to the rows for each subject. So a bucket with a short history, whose writes
    /// remove rows anywhere, is hardly paged.
    pub(crate) fn page_out(&mut self, pager: &IndexPager) {
        self.blocks.page_out(pager, self.subject_count() * SUBJECT_BYTES);
    }

    /// Adds a row after all others, and returns the id of its subject.
    pub(crate) fn push(&mut self, subject: &[u8], row: IndexRow) -> u64 {
        let id = self.id(subject).unwrap_or(self.next_subject);
        let row = IndexRow { subject: id, ..row };
        if self.blocks.change(row.offset / BLOCK_OFFSETS, |block| block.push(&row)) {
            self.add_subject(id, subject);
            self.link(&row);
        }
        id
    }

    pub(crate) fn remove(&mut self, offset: u64) -> Option<(IndexRow, StoredSubject)> {
        let row = self.get(offset)?;
        self.blocks.change(offset / BLOCK_OFFSETS, |block| block.remove(offset));
        self.unlink(&row);
        self.find_first();
        let entry = self.subjects.get(&row.subject)?;
        let name = entry.name.clone();
        let count = entry.count;
        let span = entry.span.clone();
        if count == 0 {
            self.forget_if_unused(row.subject);
        } else if count == 1 || span.end == offset + 1 {
            let last = self.offsets(row.subject, u64::MAX).next_back()?;
            let start = if count == 1 { last } else { span.start };
            self.subjects.get_mut(&row.subject)?.span = start..last + 1;
        }
        Some((row, name))
    }

    pub(crate) fn set_due(&mut self, offset: u64, due: u64) {
        let number = offset / BLOCK_OFFSETS;
        let mut rows = self.blocks.get(number).map_or_else(Vec::new, |it| it.rows(number));
        rows.iter_mut().filter(|row| row.offset == offset).for_each(|row| row.due = due);
        self.replace_block(number, &rows);
        self.forget_unused();
    }

    /// Adds a subject for the blocks that follow.
    pub(super) fn announce(&mut self, id: u64, name: &[u8]) {
        self.add_subject(id, name);
        self.unused.push(id);
    }

    /// Replaces the rows of a block with others whose subjects are known.
    pub(super) fn replace_block(&mut self, number: u64, rows: &[IndexRow]) {
        let new = RowBlock::of(rows);
        let old = self.blocks.change(number, |block| std::mem::replace(block, new.clone()));
        for row in old.rows(number).iter().filter(|row| new.get(row.offset) != Some(**row)) {
            self.unlink(row);
            self.unused.extend((self.count_of(row.subject) == 0).then_some(row.subject));
        }
        rows.iter().filter(|row| old.get(row.offset) != Some(**row)).for_each(|row| self.link(row));
        self.find_first();
    }

    /// Ends a series of replacements.
    pub(super) fn forget_unused(&mut self) {
        std::mem::take(&mut self.unused).into_iter().for_each(|id| self.forget_if_unused(id));
    }

    fn find_first(&mut self) {
        let first = self.keys(0..u64::MAX).next();
        self.first = first.map(|(offset, _)| offset);
    }

    fn add_subject(&mut self, id: u64, name: &[u8]) {
        if id >= self.next_subject {
            self.next_subject = id + 1;
            let entry = SubjectEntry::new(StoredSubject(name.into()));
            self.subject_memory += entry.memory();
            self.names.insert(entry.name.clone(), id);
            self.subjects.insert(id, entry);
        }
    }

    fn forget_if_unused(&mut self, id: u64) {
        if self.count_of(id) == 0
            && let Some((_, entry)) = self.subjects.remove(&id)
        {
            self.subject_memory -= entry.memory();
            // A copy may have learnt the name's next id already.
            if self.id(&entry.name.0) == Some(id) {
                self.names.remove(&entry.name);
            }
        }
    }

    fn change_subject(&mut self, id: u64, change: impl FnOnce(&mut SubjectEntry)) {
        if let Some(entry) = self.subjects.get_mut(&id) {
            self.subject_memory -= entry.memory();
            change(entry);
            self.subject_memory += entry.memory();
        }
    }

    fn link(&mut self, row: &IndexRow) {
        let offset = row.offset;
        self.count += 1;
        self.bytes += row.bytes;
        self.first = Some(self.first.map_or(offset, |first| first.min(offset)));
        row.expiry().into_iter().for_each(|expiry| self.expiries.insert((expiry, offset)));
        if row.due > 0 {
            self.dues.insert((row.due, offset));
        }
        self.change_subject(row.subject, |it| it.add_row(offset));
    }

    fn unlink(&mut self, row: &IndexRow) {
        self.count -= 1;
        self.bytes -= row.bytes;
        row.expiry().into_iter().for_each(|expiry| self.expiries.remove(&(expiry, row.offset)));
        if row.due > 0 {
            self.dues.remove(&(row.due, row.offset));
        }
        self.change_subject(row.subject, |it| it.remove_row(row.offset));
    }
}
