//! A queue of index points whose middle part is paged out to the Raft log.
//!
//! ```text
//!  head            pages                         tail
//! |.........|     [    ][    ][    ][    ]      |.........|
//!  retention and   one summary each in memory    appends, and readers that
//!  sweeps work here                              follow them, work here
//! ```
//!
//! Pure. Invariants: without pages the head is empty, so equal sequences are stored alike. With
//! pages the tail is not empty, so the last point is always in memory.

use bytes::BytesMut;

use super::queue::PointQueue;
use super::{ENCODED_BYTES, IndexPoint};
use crate::codec::Wire;
use crate::cow;

/// Maximum points per page: 20 KiB, which cover 2 MiB of small records.
pub(crate) const PAGE_POINTS: usize = 512;
/// The next page is paged in once the head is shorter than this.
const HEAD_POINTS_MIN: usize = PAGE_POINTS / 2;
/// The newest points, which are not paged out.
const TAIL_POINTS_MIN: usize = 32;

/// Consecutive points that are stored in a log entry.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct PointPage {
    /// Stands for the points: see [`summary`].
    summary: IndexPoint,
    /// The log index of the entry. It is later than all records of the points, so the log keeps it
    /// as long as them.
    pub(crate) entry: u64,
}

/// A queue of points, in which each page counts as one.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Paged {
    head: PointQueue,
    pages: cow::Queue<PointPage>,
    tail: PointQueue,
}

impl PointPage {
    /// Whether these are the points that were paged out.
    pub(crate) fn holds(&self, points: &[IndexPoint]) -> bool {
        summary(points) == Some(self.summary)
    }
}

impl Paged {
    pub(super) fn push(&mut self, point: IndexPoint) {
        self.tail.push(point);
    }

    pub(super) fn pop_front(&mut self) -> Option<IndexPoint> {
        if self.pages.is_empty() {
            return self.tail.pop_front();
        }
        self.head.pop_front().or_else(|| self.pages.pop_front().map(|page| page.summary))
    }

    pub(super) fn last_mut(&mut self) -> Option<&mut IndexPoint> {
        self.tail.last_mut()
    }

    /// See [`Points::page_out`](super::Points::page_out).
    pub(super) fn page_out(&mut self, points: &[IndexPoint], entry: u64) -> bool {
        let Some(summary) = summary(points) else { return false };
        // The first page is found by its offset, because retention may have moved the front.
        let before = self.tail.iter().take_while(|point| point.offset < summary.offset).count();
        let is_in_tail = (before..).zip(points).all(|(at, point)| self.tail.at(at) == Some(point));
        is_in_tail
            && (before > 0) == self.pages.is_empty()
            && self.replace(before, points.len(), PointPage { summary, entry })
    }

    /// See [`Points::page_in`](super::Points::page_in).
    pub(super) fn page_in(&mut self, points: &[IndexPoint]) -> bool {
        // A checksum can be forged, so check the order too.
        let later = points.iter().skip(1).chain(self.at(self.head.len() + 1));
        let is_ordered = points.iter().zip(later).all(|(point, next)| {
            let last = point.index.checked_add(u64::from(point.span));
            point.precedes(next) && last.is_some_and(|last| last <= next.index)
        });
        if !is_ordered || !self.pages.get(0).is_some_and(|page| page.holds(points)) {
            return false;
        }
        self.pages.pop_front();
        points.iter().for_each(|point| self.head.push(*point));
        if self.pages.is_empty() {
            self.tail.iter().for_each(|point| self.head.push(*point));
            self.tail = std::mem::take(&mut self.head);
        }
        true
    }

    /// See [`Points::restore_page`](super::Points::restore_page).
    pub(super) fn restore_page(&mut self, position: usize, entry: u64) -> bool {
        let Some(before) = position.checked_sub(self.head.len() + self.pages.len()) else {
            return false;
        };
        let Some(&summary) = self.tail.at(before) else { return false };
        (before == 0 || self.pages.is_empty())
            && (summary.span == 0 && summary.index < entry)
            && self.replace(before, 1, PointPage { summary, entry })
    }

    pub(super) fn len(&self) -> usize {
        self.head.len() + self.pages.len() + self.tail.len()
    }

    pub(super) fn last(&self) -> Option<&IndexPoint> {
        self.tail.last()
    }

    pub(super) fn at(&self, position: usize) -> Option<&IndexPoint> {
        match position.checked_sub(self.head.len() + self.pages.len()) {
            Some(position) => self.tail.at(position),
            None => {
                self.page(position).map(|page| &page.summary).or_else(|| self.head.at(position))
            }
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &IndexPoint> {
        let summaries = self.pages.iter().map(|page| &page.summary);
        self.head.iter().chain(summaries).chain(self.tail.iter())
    }

    pub(super) fn page(&self, position: usize) -> Option<&PointPage> {
        self.pages.get(position.checked_sub(self.head.len())?)
    }

    pub(super) fn pages(&self) -> impl Iterator<Item = (usize, &PointPage)> {
        (self.head.len()..).zip(self.pages.iter())
    }

    pub(super) fn to_page_in(&self) -> Option<&PointPage> {
        self.pages.get(0).filter(|_| self.head.len() < HEAD_POINTS_MIN)
    }

    pub(super) fn to_page_out(&self) -> impl Iterator<Item = Vec<IndexPoint>> {
        let mut next = if self.pages.is_empty() { PAGE_POINTS } else { 0 };
        std::iter::from_fn(move || {
            if self.tail.len() < next + PAGE_POINTS + TAIL_POINTS_MIN {
                return None;
            }
            // The size of the records must fit into the summary.
            let fits = |bytes: &mut u32, point: &IndexPoint| {
                *bytes = bytes.checked_add(point.bytes)?;
                Some(*point)
            };
            let points = (next..next + PAGE_POINTS).filter_map(|at| self.tail.at(at));
            let points: Vec<IndexPoint> = points.scan(0, fits).collect();
            next += points.len();
            Some(points)
        })
    }

    /// Moves `before` points from the tail to the head, and replaces the next `count` with `page`.
    /// Returns false, and changes nothing, if that would leave the tail empty.
    fn replace(&mut self, before: usize, count: usize, page: PointPage) -> bool {
        if before + count >= self.tail.len() {
            return false;
        }
        for place in 0..before + count {
            if let Some(point) = self.tail.pop_front().filter(|_| place < before) {
                self.head.push(point);
            }
        }
        self.pages.push_back(page);
        true
    }
}

impl Eq for Paged {}

/// The point that stands for `points`: the first, with the bytes of all and the CRC32C of their
/// encoding. `None` if there are no points, or too many bytes.
fn summary(points: &[IndexPoint]) -> Option<IndexPoint> {
    let bytes = points.iter().try_fold(0_u32, |bytes, point| bytes.checked_add(point.bytes))?;
    let mut encoded = BytesMut::with_capacity(points.len() * ENCODED_BYTES);
    points.iter().for_each(|point| point.write(&mut encoded));
    Some(IndexPoint { bytes, span: 0, checksum: crc32c::crc32c(&encoded), ..*points.first()? })
}
