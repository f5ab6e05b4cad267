//! The sparse index of a topic, which maps offsets to Raft log entries.
//!
//! Each index point covers a few records that are close together in the log. Finding a record takes
//! a binary search and a short sequential read. This follows Kafka's index files, but over a log
//! shared by several topics.
//!
//! Most points of a large topic are [paged out](paged) to the log. Each page counts as one point
//! here, so a search or a retention limit needs no disk.
//!
//! Pure. Clones share storage, so snapshotting a large index is cheap, and a later change copies
//! only one chunk.

mod paged;
mod queue;

use bytes::Buf;

use crate::codec::Wire;
use crate::log::batch::Batch;
use paged::Paged;
pub(crate) use paged::{PAGE_POINTS, PointPage};

/// Maximum record bytes per index point, unless a single batch is larger.
pub(crate) const POINT_BYTES: u32 = 4 * 1024;

/// The encoded size of a point.
pub(crate) const ENCODED_BYTES: usize = 40;

/// An index point: a few records of a topic that are close together in the Raft log.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub(crate) struct IndexPoint {
    /// Offset of the first record.
    pub(crate) offset: u64,
    /// Log index of the entry that holds the first record.
    pub(crate) index: u64,
    /// The highest producer timestamp in the topic, up to and including this point's first batch.
    pub(crate) timestamp: u64,
    /// An upper bound on when the first batch was appended, in seconds of the replicated clock.
    pub(crate) stamp: u32,
    /// Bytes of the records.
    pub(crate) bytes: u32,
    /// The distance in log entries from the point's first entry to its last.
    pub(crate) span: u32,
    /// The [`checksum`] of the point's batches.
    pub(crate) checksum: u32,
}

/// A topic's index points in offset order.
///
/// A sweep rewrites the points at the end of the Raft log, oldest first, either unchanged
/// (relocation) or compacted. The points rewritten so far are in `swept` and the others in `rest`;
/// each queue is in log order. Once all points are swept, the sweep ends and they all move back to
/// `rest`. A non-empty index therefore always has an unswept point.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Points {
    swept: Paged,
    rest: Paged,
}

/// Extends the checksum `before` with one batch: the CRC32C of its base offset, timestamp, record
/// count, byte length and records. A copy with the same checksum thus has the same batches at the
/// same offsets.
pub(crate) fn checksum(before: u32, batch: &Batch) -> u32 {
    let Batch { base, timestamp, count, records } = batch;
    let mut sum = crc32c::crc32c_append(before, &base.to_le_bytes());
    sum = crc32c::crc32c_append(sum, &timestamp.to_le_bytes());
    sum = crc32c::crc32c_append(sum, &count.to_le_bytes());
    sum = crc32c::crc32c_append(sum, &(records.len() as u64).to_le_bytes());
    crc32c::crc32c_append(sum, records)
}

impl IndexPoint {
    /// Log index of the point's last entry.
    pub(crate) fn last(&self) -> u64 {
        self.index + u64::from(self.span)
    }

    pub(crate) fn decode(bytes: &[u8; ENCODED_BYTES]) -> Self {
        let mut input = &bytes[..];
        let [offset, index, timestamp] = [(); 3].map(|()| input.get_u64_le());
        let [stamp, bytes, span, checksum] = [(); 4].map(|()| input.get_u32_le());
        Self { offset, index, timestamp, stamp, bytes, span, checksum }
    }

    /// Whether `next` is later in the topic, and not older.
    pub(crate) fn precedes(&self, next: &Self) -> bool {
        self.offset < next.offset && self.timestamp <= next.timestamp && self.stamp <= next.stamp
    }
}

impl Points {
    /// Appends an unswept point.
    pub(crate) fn push(&mut self, point: IndexPoint) {
        self.rest.push(point);
    }

    /// Appends a swept point. Call [`settle`](Self::settle) afterwards to end a completed sweep.
    pub(crate) fn push_swept(&mut self, point: IndexPoint) {
        self.swept.push(point);
    }

    /// Removes and returns the next point to sweep.
    pub(crate) fn sweep(&mut self) -> Option<IndexPoint> {
        self.rest.pop_front()
    }

    /// Ends the sweep if it is complete, and returns whether it was.
    pub(crate) fn settle(&mut self) -> bool {
        let is_over = self.rest.len() == 0;
        if is_over {
            self.rest = std::mem::take(&mut self.swept);
        }
        is_over
    }

    pub(crate) fn pop_front(&mut self) -> Option<IndexPoint> {
        self.swept.pop_front().or_else(|| self.rest.pop_front())
    }

    pub(crate) fn last_mut(&mut self) -> Option<&mut IndexPoint> {
        self.rest.last_mut()
    }

    /// Replaces `points` with their page, which is stored in `entry`. Returns false, and changes
    /// nothing, if they cannot be paged out.
    pub(crate) fn page_out(&mut self, points: &[IndexPoint], entry: u64) -> bool {
        self.swept.page_out(points, entry) || self.rest.page_out(points, entry)
    }

    /// Replaces a page with its `points`. Returns false, and changes nothing, if they are not those
    /// of the next page to be used.
    pub(crate) fn page_in(&mut self, points: &[IndexPoint]) -> bool {
        self.swept.page_in(points) || self.rest.page_in(points)
    }

    /// Declares the restored point at `position` to be a page that is stored in `entry`. Pages must
    /// be declared in order. Returns false if there can be no such page.
    pub(crate) fn restore_page(&mut self, position: usize, entry: u64) -> bool {
        match position.checked_sub(self.swept.len()) {
            Some(position) => self.rest.restore_page(position, entry),
            None => self.swept.restore_page(position, entry),
        }
    }

    /// The page that the point at `position` stands for, if any.
    pub(crate) fn page(&self, position: usize) -> Option<&PointPage> {
        match position.checked_sub(self.swept.len()) {
            Some(position) => self.rest.page(position),
            None => self.swept.page(position),
        }
    }

    /// All pages, with their positions.
    pub(crate) fn pages(&self) -> impl Iterator<Item = (usize, &PointPage)> {
        let rest = self.rest.pages().map(|(position, page)| (position + self.swept.len(), page));
        self.swept.pages().chain(rest)
    }

    /// The pages that retention or a sweep will reach soon.
    pub(crate) fn to_page_in(&self) -> impl Iterator<Item = &PointPage> {
        self.swept.to_page_in().into_iter().chain(self.rest.to_page_in())
    }

    /// The points that should be paged out, page by page.
    pub(crate) fn to_page_out(&self) -> impl Iterator<Item = Vec<IndexPoint>> {
        self.swept.to_page_out().chain(self.rest.to_page_out())
    }

    pub(crate) fn len(&self) -> usize {
        self.swept.len() + self.rest.len()
    }

    /// The number of swept points, which is also the position of the next point to sweep.
    pub(crate) fn swept(&self) -> usize {
        self.swept.len()
    }

    pub(crate) fn front(&self) -> Option<&IndexPoint> {
        self.at(0)
    }

    pub(crate) fn last(&self) -> Option<&IndexPoint> {
        self.rest.last()
    }

    /// The point at a zero-based position.
    pub(crate) fn at(&self, position: usize) -> Option<&IndexPoint> {
        match position.checked_sub(self.swept.len()) {
            Some(position) => self.rest.at(position),
            None => self.swept.at(position),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &IndexPoint> {
        self.swept.iter().chain(self.rest.iter())
    }

    /// The number of leading points for which `is_before` holds.
    pub(crate) fn partition(&self, is_before: impl Fn(&IndexPoint) -> bool) -> usize {
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = low + (high - low) / 2;
            match self.at(middle) {
                Some(point) if is_before(point) => low = middle + 1,
                Some(_) | None => high = middle,
            }
        }
        low
    }

    /// The low-water mark: the lowest log index that any point refers to.
    pub(crate) fn floor(&self) -> Option<u64> {
        let lowest = [self.swept.at(0), self.rest.at(0)];
        lowest.into_iter().flatten().map(|point| point.index).min()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use proptest::prelude::*;

    fn point(offset: u64) -> IndexPoint {
        IndexPoint {
            offset,
            index: offset + 2,
            timestamp: 0,
            stamp: 0,
            bytes: 1,
            span: 0,
            checksum: 0,
        }
    }

    proptest! {
            /// The index behaves as a queue across chunk boundaries, and changes do not affect
            /// clones.
            #[test]
            fn points_are_a_queue(steps in prop::collection::vec((0_usize..700, 0_usize..700), 1..6)) {
                let mut points = Points::default();
                let mut model = VecDeque::new();
                let mut next = 0;
                for (pushed, popped) in steps {
                    for _ in 0..pushed {
                        points.push(point(next));
                        model.push_back(point(next));
                        next += 1;
                    }
                    let copy = points.clone();
                    let before = model.clone();
                    for _ in 0..popped {
                        prop_assert_eq!(points.pop_front(), model.pop_front());
                    }
                    if let (Some(last), Some(expected)) = (points.last_mut(), model.back_mut()) {
                        (last.span, expected.span) = (9, 9);
                    }
                    let half = next / 2;
                    let older = model.iter().filter(|point| point.offset < half).count();
                    prop_assert_eq!(points.partition(|point| point.offset < half), older);
                    for _ in 0..pushed / 3 {
                        let Some(swept) = points.sweep() else { break };
                        let position = points.swept();
                        prop_assert_eq!(Some(&swept), model.get(position));
                        if swept.offset % 3 == 0 {
                            // Compaction removed all of its records.
                            model.remove(position);
                        } else {
                            model[position].span = 5;
                            points.push_swept(IndexPoint { span: 5, ..swept });
                        }
                        points.settle();
                    }
                    prop_assert!(points.iter().eq(model.iter()));
                    prop_assert!(copy.iter().eq(before.iter()), "a clone was modified");
                    prop_assert_eq!(points.len(), model.len());
                    prop_assert_eq!(points.front(), model.front());
                    prop_assert_eq!(points.last(), model.back());
                    for at in [0, model.len() / 2, model.len()] {
                        prop_assert_eq!(points.at(at), model.get(at));
                    }
                    let floor = points.iter().map(|point| point.index).min();
                    prop_assert_eq!(points.floor(), floor);
                    let mut rebuilt = Points::default();
                    for (position, point) in model.iter().enumerate() {
                        if position < points.swept() {
    rebuilt.push_swept(*point)
    } else {
    rebuilt.push(*point)
    }
                    }
                    prop_assert_eq!(&rebuilt, &points);
                }
            }
        }
}
