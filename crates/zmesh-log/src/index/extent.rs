//! Estimates the size of the Raft log from a given entry to its end.
//!
//! The state machine sees commands rather than the log, so it sums their sizes and periodically
//! samples the running total. Each sample is called a mark. Marks are precise enough to detect a
//! log that is much larger than the retained data. Pure.

use std::collections::VecDeque;

use bytes::{BufMut, BytesMut};

/// Minimum bytes between two marks.
const MARK_BYTES: u64 = 256 * 1024;
/// [`LogExtent::thin`] leaves at most about twice this many marks.
const MARKS_KEPT: usize = 1_024;

/// The total size of all commands, with sampled positions.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct LogExtent {
    position: u64,
    /// Pairs of a log index and the total size of the commands before it, both ascending.
    marks: VecDeque<(u64, u64)>,
}

impl LogExtent {
    pub(crate) fn new(position: u64) -> Self {
        Self { position, marks: VecDeque::new() }
    }

    /// The total size of all commands so far.
    pub(crate) fn position(&self) -> u64 {
        self.position
    }

    /// Counts a command of `bytes` bytes at `index`. Discards the marks that are only needed for
    /// entries below the low-water mark `floor`.
    pub(crate) fn add(&mut self, index: u64, bytes: usize, floor: Option<u64>) {
        let last = self.marks.back().map(|(_, position)| *position);
        if last.is_none_or(|last| self.position - last >= MARK_BYTES) {
            self.marks.push_back((index, self.position));
        }
        self.position = self.position.saturating_add(bytes as u64);
        let floor = floor.unwrap_or(u64::MAX);
        while self.marks.get(1).is_some_and(|(index, _)| *index <= floor) {
            self.marks.pop_front();
        }
    }

    /// Bounds the number of marks, which makes them precise to a thousandth of the log.
    pub(crate) fn thin(&mut self) {
        let Some(&(_, first)) = self.marks.front() else { return };
        if self.marks.len() > 2 * MARKS_KEPT {
            let distance = (self.position - first) / MARKS_KEPT as u64;
            let mut next = first;
            self.marks.retain(|(_, position)| {
                let is_kept = *position >= next;
                if is_kept {
                    next = position.saturating_add(distance);
                }
                is_kept
            });
        }
    }

    /// Appends a mark. Returns false if it is out of order.
    pub(crate) fn push_mark(&mut self, index: u64, position: u64) -> bool {
        let follows = self.marks.back().is_none_or(|last| last.0 < index && last.1 <= position);
        let is_mark = follows && position <= self.position;
        if is_mark {
            self.marks.push_back((index, position));
        }
        is_mark
    }

    /// A close upper bound on the bytes from entry `index` to the end.
    pub(crate) fn since(&self, index: u64) -> u64 {
        let before = self.marks.partition_point(|(at, _)| *at <= index);
        let mark = before.checked_sub(1).and_then(|at| self.marks.get(at));
        self.position - mark.map_or(0, |(_, position)| *position)
    }

    /// The oldest marked log index that is at most `bytes` bytes from the end, or `u64::MAX` if
    /// there is none.
    pub(crate) fn last(&self, bytes: u64) -> u64 {
        let begin = self.position.saturating_sub(bytes);
        let before = self.marks.partition_point(|(_, position)| *position < begin);
        self.marks.get(before).map_or(u64::MAX, |(index, _)| *index)
    }

    /// Encodes the extent as `position u64 | marks u32 | (index u64 | position u64)...`.
    pub(crate) fn put(&self, out: &mut BytesMut) {
        out.put_u64_le(self.position);
        out.put_u32_le(u32::try_from(self.marks.len()).expect("marks are sparse"));
        for (index, position) in &self.marks {
            out.put_u64_le(*index);
            out.put_u64_le(*position);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thinned_marks_are_bounded_and_never_underestimate() {
        let mut extent = LogExtent::default();
        for index in 0..50_000 {
            extent.add(index, 1 << 20, Some(0));
            extent.thin();
            assert!(extent.marks.len() <= 2 * MARKS_KEPT);
        }
        for index in (0..50_000).step_by(777) {
            let excess = (extent.since(index) >> 20) - (50_000 - index);
            assert!(excess < 200, "{index}: {excess} MiB");
        }
    }

    /// The estimate may be slightly high, but must never be low.
    #[test]
    fn distance_to_end_is_accurate_to_one_mark() {
        let mut extent = LogExtent::default();
        let bytes = 1_000;
        for index in 0..2_000 {
            extent.add(index, bytes, Some(500));
        }
        for index in [500_u64, 501, 1_000, 1_999] {
            let exact = (2_000 - index) * 1_000;
            let since = extent.since(index);
            assert!((exact..=exact + MARK_BYTES + 1_000).contains(&since), "{index}: {since}");
        }
        assert!(extent.marks.len() < 10 && extent.marks[0].0 <= 500, "{:?}", extent.marks);
        let last = extent.last(500_000);
        assert!((1_500..1_800).contains(&last), "{last}");
        assert_eq!(extent.last(0), u64::MAX);
        extent.add(2_000, bytes, None);
        assert_eq!(extent.marks.len(), 1, "no retained records need a mark");
    }
}
