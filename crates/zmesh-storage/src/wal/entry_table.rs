//! The term and the segment of each entry.
//!
//! Both are stored as runs, so the table takes sixteen bytes per term and per segment, however many
//! entries there are. The position within a segment is in its [outline](super::outline).
//!
//! Pure. Invariant: both kinds of runs cover `base.index + 1 ..= last`, in order and without gaps.

use std::collections::VecDeque;

use bytes::{Buf, BufMut};

use super::Point;

/// An in-memory index from entry index to term and segment.
#[derive(Debug)]
pub(super) struct EntryTable {
    base: Point,
    last: u64,
    terms: Runs<u64>,
    /// Segment sequence numbers.
    segments: Runs<u32>,
}

/// The first index and the value of each run of entries with equal values.
#[derive(Debug)]
struct Runs<T>(VecDeque<(u64, T)>);

impl EntryTable {
    /// An empty table whose first entry will follow `base`.
    pub(super) const fn new(base: Point) -> Self {
        Self {
            base,
            last: base.index,
            terms: Runs(VecDeque::new()),
            segments: Runs(VecDeque::new()),
        }
    }

    /// The point before the first entry.
    pub(super) const fn base(&self) -> Point {
        self.base
    }

    /// The last entry; the base if there are none.
    pub(super) fn last(&self) -> Point {
        let term = self.terms.0.back().map_or(self.base.term, |(_, term)| *term);
        Point { index: self.last, term }
    }

    /// The term at `index`, which may be the base.
    pub(super) fn term(&self, index: u64) -> Option<u64> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        self.terms.find(index, self.last).map(|(term, _)| term)
    }

    /// The sequence number of the segment that holds the entry at `index`, and the index after the
    /// last entry that the log has in that segment.
    pub(super) fn segment(&self, index: u64) -> Option<(u32, u64)> {
        self.segments.find(index, self.last)
    }

    /// Inserts an entry at `at.index`, replacing all entries from that index onwards.
    pub(super) fn put(&mut self, at: Point, sequence: u32) {
        assert!(at.index > self.base.index, "an entry below the base");
        assert!(at.index <= self.last + 1, "a gap in the log");
        self.terms.put(at.index, at.term);
        self.segments.put(at.index, sequence);
        self.last = at.index;
    }

    /// Appends entries up to `index`, with the term and the segment of the last one.
    pub(super) fn extend_to(&mut self, index: u64) {
        assert!(self.last > self.base.index, "there is no last entry");
        self.last = self.last.max(index);
    }

    /// Drops the entries up to `point`, which becomes the base.
    pub(super) fn compact(&mut self, point: Point) {
        if point.index >= self.last {
            *self = Self::new(point);
            return;
        }
        self.terms.start_at(point.index + 1);
        self.segments.start_at(point.index + 1);
        self.base = point;
    }

    /// Appends `base index u64 | base term u64 | last u64 | terms | segments`, where each list is
    /// `runs u64 | (first index u64 | value u64)...`, in little endian.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        for number in [self.base.index, self.base.term, self.last] {
            out.put_u64_le(number);
        }
        self.terms.encode(out);
        self.segments.encode(out);
    }

    /// The inverse of [`Self::encode`]; `None` if the input is malformed.
    pub(super) fn decode(mut input: &[u8]) -> Option<Self> {
        let [index, term, last] = [(); 3].map(|()| input.try_get_u64_le().ok());
        let terms = Runs::decode(&mut input)?;
        let segments = Runs::decode(&mut input)?;
        let table =
            Self { base: Point { index: index?, term: term? }, last: last?, terms, segments };
        input.is_empty().then_some(table)
    }
}

impl<T: Copy + Into<u64> + PartialEq + TryFrom<u64>> Runs<T> {
    /// The value at `index` and the index after its run, in a log that ends with `last`.
    fn find(&self, index: u64, last: u64) -> Option<(T, u64)> {
        let after = self.0.partition_point(|(first, _)| *first <= index);
        let (_, value) = self.0.get(after.checked_sub(1)?).filter(|_| index <= last)?;
        Some((*value, self.0.get(after).map_or(last + 1, |(first, _)| *first)))
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.0.len() as u64);
        for (first, value) in &self.0 {
            out.put_u64_le(*first);
            out.put_u64_le((*value).into());
        }
    }

    fn decode(input: &mut &[u8]) -> Option<Self> {
        let mut number = || input.try_get_u64_le().ok();
        let count = number()?;
        let runs = (0..count).map(|_| Some((number()?, T::try_from(number()?).ok()?)));
        runs.collect::<Option<_>>().map(Self)
    }

    /// Sets the value from `index` on.
    fn put(&mut self, index: u64, value: T) {
        while self.0.back().is_some_and(|(first, _)| *first >= index) {
            self.0.pop_back();
        }
        if self.0.back().is_none_or(|(_, last)| *last != value) {
            self.0.push_back((index, value));
        }
    }

    /// Drops the values below `index`.
    fn start_at(&mut self, index: u64) {
        while self.0.get(1).is_some_and(|(first, _)| *first <= index) {
            self.0.pop_front();
        }
        if let Some((first, _)) = self.0.front_mut() {
            *first = index.max(*first);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn terms(table: &EntryTable) -> Vec<Option<u64>> {
        (0..8).map(|index| table.term(index)).collect()
    }

    /// Terms stay correct when replacement or compaction splits a run.
    #[test]
    fn terms_follow_replacement_and_compaction() {
        let mut table = EntryTable::new(Point::default());
        for (index, term) in [(1, 1), (2, 1), (3, 2), (4, 2), (5, 4)] {
            table.put(Point { index, term }, 0);
        }
        let all = [Some(0), Some(1), Some(1), Some(2), Some(2), Some(4), None, None];
        assert_eq!(terms(&table), all);

        table.put(Point { index: 4, term: 5 }, 9);
        assert_eq!(table.last(), Point { index: 4, term: 5 });
        let replaced = [Some(0), Some(1), Some(1), Some(2), Some(5), None, None, None];
        assert_eq!(terms(&table), replaced);
        assert_eq!([3, 4, 5].map(|index| table.segment(index)), [Some((0, 4)), Some((9, 5)), None]);

        table.compact(Point { index: 2, term: 1 });
        assert_eq!(terms(&table), [None, None, Some(1), Some(2), Some(5), None, None, None]);
        table.compact(Point { index: 4, term: 5 });
        assert_eq!(table.last(), Point { index: 4, term: 5 });
        table.put(Point { index: 5, term: 5 }, 1);
        assert_eq!(terms(&table), [None, None, None, None, Some(5), Some(5), None, None]);
    }

    /// A new first entry starts a run even if its term equals the base's.
    #[test]
    fn replacing_the_first_entry_keeps_its_term() {
        let mut table = EntryTable::new(Point { index: 3, term: 2 });
        table.put(Point { index: 4, term: 2 }, 0);
        table.put(Point { index: 4, term: 2 }, 1);
        assert_eq!(table.term(4), Some(2));
    }
}
