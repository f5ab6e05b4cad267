//! What the index knows of one subject: how many rows it has, and where to look for them.
//!
//! Pure. The places only shorten searches, so replicas need not agree on them.

use std::borrow::Borrow;
use std::ops::Range;
use std::sync::Arc;

use super::block::{BLOCK_OFFSETS, offsets_of};
use super::column::PackedColumn;
use crate::cow;

/// The memory of a subject besides its name and its list.
pub(super) const SUBJECT_BYTES: u64 = 200;
/// A key of a JetStream bucket has up to 64 rows, and one more while the oldest is being replaced.
const LISTED_MAX: u64 = 65;

#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct StoredSubject(pub(crate) Arc<[u8]>);

#[derive(Clone, Debug)]
pub(super) struct SubjectEntry {
    pub(super) name: StoredSubject,
    pub(super) count: u64,
    /// Contains its rows.
    pub(super) span: Range<u64>,
    /// The block of each row, in order. Empty once there have been too many.
    listed: PackedColumn,
}

impl SubjectEntry {
    pub(super) fn new(name: StoredSubject) -> Self {
        Self { name, count: 0, span: 0..0, listed: PackedColumn::default() }
    }

    pub(super) fn memory(&self) -> u64 {
        SUBJECT_BYTES + (self.name.0.len() + self.listed.memory()) as u64
    }

    pub(super) fn add_row(&mut self, offset: u64) {
        let block = offset / BLOCK_OFFSETS;
        if u64::from(self.listed.len()) != self.count || self.count >= LISTED_MAX {
            self.listed = PackedColumn::default();
        } else if self.listed.iter().next_back().is_none_or(|last| last <= block) {
            self.listed.push(block);
        } else {
            let mut blocks = Vec::from_iter(self.listed.iter());
            blocks.insert(blocks.partition_point(|it| *it <= block), block);
            self.listed = PackedColumn::of(&blocks);
        }
        let start = if self.count == 0 { offset } else { self.span.start.min(offset) };
        self.count += 1;
        self.span = start..self.span.end.max(offset + 1);
    }

    pub(super) fn remove_row(&mut self, offset: u64) {
        self.count -= 1;
        let mut blocks = Vec::from_iter(self.listed.iter());
        if let Ok(at) = blocks.binary_search(&(offset / BLOCK_OFFSETS)) {
            blocks.remove(at);
            self.listed = PackedColumn::of(&blocks);
        }
    }

    /// The parts of a range that can have its rows, in order.
    pub(super) fn places(&self, within: Range<u64>) -> impl DoubleEndedIterator<Item = Range<u64>> {
        let start = self.span.start.max(within.start);
        let end = self.span.end.min(within.end);
        let is_first = |at: &u32| *at == 0 || self.listed.get(at - 1) != self.listed.get(*at);
        let listed =
            (0..self.listed.len()).filter(is_first).map(|at| offsets_of(self.listed.get(at)));
        (listed.chain((self.listed.len() == 0).then_some(start..end)))
            .map(move |it| it.start.max(start)..it.end.min(end))
            .filter(|it| !it.is_empty())
    }
}

impl Borrow<[u8]> for StoredSubject {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

impl cow::SortKey for StoredSubject {
    fn sort_bytes(&self) -> impl AsRef<[u8]> {
        &*self.0
    }
}
