//! The sparse index of one segment: where its entries are, and their terms.
//!
//! An outline depends only on the records of its own segment. Entries that a later segment replaces
//! stay in it, and are hidden by the [table](super::entry_table). The outline of a sealed segment
//! therefore never changes.
//!
//! Pure. Invariants: blocks ascend by index and by offset. The entries from the index of one block
//! up to that of the next are consecutive records at the start of the block.

use super::Point;
use super::segment::START;

/// Maximum size of a block with more than one record. A read skips at most this many bytes.
pub(super) const BLOCK_BYTES: u32 = 16 << 10;

/// The index of the records that were written to a segment so far.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Outline {
    pub(super) summary: SegmentSummary,
    pub(super) blocks: Vec<Block>,
}

/// What a start needs to know about a segment.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct SegmentSummary {
    /// The first entry of each run of equal terms.
    pub(super) runs: Vec<Point>,
    /// The last entry; the one before the segment if it has none.
    pub(super) last: Point,
    /// The offset after the last record.
    pub(super) end: u32,
}

/// Adjacent records of consecutive entries. The last of them may have been replaced since.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Block {
    /// The index of the first entry.
    pub(super) index: u64,
    pub(super) offset: u32,
    pub(super) bytes: u32,
}

impl Outline {
    /// The outline of an empty segment that continues the log after `before`.
    pub(super) const fn after(before: Point) -> Self {
        Self {
            summary: SegmentSummary { runs: Vec::new(), last: before, end: START },
            blocks: Vec::new(),
        }
    }

    /// Adds the next record, which has `bytes` bytes and replaces all entries from `at.index` on.
    pub(super) fn put(&mut self, at: Point, bytes: u32) {
        let SegmentSummary { runs, last, end } = &mut self.summary;
        let replaces = at.index <= last.index;
        if replaces {
            self.blocks.truncate(self.blocks.partition_point(|block| block.index < at.index));
            runs.truncate(runs.partition_point(|run| run.index < at.index));
        }
        if runs.last().is_none_or(|run| run.term != at.term) {
            runs.push(at);
        }
        match self.blocks.last_mut() {
            Some(block) if !replaces && block.bytes + bytes <= BLOCK_BYTES => block.bytes += bytes,
            Some(_) | None => self.blocks.push(Block { index: at.index, offset: *end, bytes }),
        }
        *last = at;
        *end += bytes;
    }
}

impl Block {
    /// The offset after the last record.
    pub(super) const fn end(self) -> u32 {
        self.offset.saturating_add(self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader walks a block record by record, so it must not meet a replaced or a large one.
    #[test]
    fn replacement_and_large_record_start_a_block() {
        let mut outline = Outline::after(Point { index: 4, term: 1 });
        for (index, term, bytes) in [(5, 1, 40), (6, 2, 40), (6, 3, 40), (7, 3, BLOCK_BYTES)] {
            outline.put(Point { index, term }, bytes);
        }
        let blocks: Vec<_> = outline.blocks.iter().map(|it| (it.index, it.offset)).collect();
        assert_eq!(blocks, [(5, START), (6, START + 80), (7, START + 120)]);
        assert_eq!(
            outline.summary.runs,
            [(5, 1), (6, 3)].map(|(index, term)| Point { index, term })
        );

        let older = Point { index: 3, term: 4 };
        outline.put(older, 40);
        assert_eq!((outline.blocks.len(), outline.summary.runs), (1, vec![older]));
    }
}
