//! What the index knows of one subject: how many rows it has, and where to look for them.
//!
//! Pure. The places only shorten searches, so replicas need not agree on them.

use std::borrow::Borrow;
use std::ops::Range;
use std::sync::Arc;

use super::block::{BLOCK_OFFSETS, offsets_of};
use crate::cow;

/// The memory of a subject besides its name, and of a listed row.
const SUBJECT_BYTES: u64 = 200;
const LISTED_BYTES: u64 = 6;
/// A key of a JetStream bucket has up to 64 rows, and one more while the oldest is being replaced.
const LISTED_MAX: usize = 65;

#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct StoredSubject(pub(crate) Arc<[u8]>);

#[derive(Clone, Debug)]
pub(super) struct SubjectEntry {
    pub(super) name: StoredSubject,
    pub(super) count: u64,
    /// Contains its rows.
    pub(super) span: Range<u64>,
    /// The block of each row, in order. Empty once there have been too many.
    listed: Vec<u32>,
}

impl SubjectEntry {
    pub(super) fn new(name: StoredSubject) -> Self {
        Self { name, count: 0, span: 0..0, listed: Vec::new() }
    }

    pub(super) fn memory(&self) -> u64 {
        SUBJECT_BYTES + self.name.0.len() as u64 + self.listed.len() as u64 * LISTED_BYTES
    }

    pub(super) fn add_row(&mut self, offset: u64) {
        let may_list = self.listed.len() as u64 == self.count && self.listed.len() < LISTED_MAX;
        match u32::try_from(offset / BLOCK_OFFSETS).ok().filter(|_| may_list) {
            Some(block) => {
                self.listed.insert(self.listed.partition_point(|it| *it <= block), block)
            }
            None => self.listed = Vec::new(),
        }
        let start = if self.count == 0 { offset } else { self.span.start.min(offset) };
        (self.count, self.span) = (self.count + 1, start..self.span.end.max(offset + 1));
    }

    pub(super) fn remove_row(&mut self, offset: u64) {
        self.count -= 1;
        let block = offset / BLOCK_OFFSETS;
        if let Ok(at) = self.listed.binary_search_by_key(&block, |it| u64::from(*it)) {
            self.listed.remove(at);
        }
    }

    /// The parts of a range that can have its rows, in order.
    pub(super) fn places(&self, within: Range<u64>) -> impl DoubleEndedIterator<Item = Range<u64>> {
        let (start, end) = (self.span.start.max(within.start), self.span.end.min(within.end));
        let listed = self.listed.chunk_by(u32::eq).map(|same| offsets_of(same[0].into()));
        (listed.chain(self.listed.is_empty().then_some(start..end)))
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
