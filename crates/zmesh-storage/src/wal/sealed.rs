//! The sealed segments of a WAL, of which only a few are open at a time.
//!
//! A sealed segment costs its path and a few numbers in memory. Its file and its blocks are loaded
//! when an entry is read, and stay in a small cache.
//!
//! Pure, except that it reads the disk and rebuilds index files. Invariant: the segments are
//! ordered by sequence number, without gaps.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use super::chunks::Chunks;
use super::disk::Disk;
use super::error::WalError;
use super::index::{self, Body};
use super::outline::{Block, Outline};
use super::record::encoded_bytes;
use super::segment::{START, Segment, offset_of, to_u32};
use super::{Identity, Point};

/// Maximum open sealed segments. Each takes a file descriptor, and a thousandth of its size in
/// memory.
const OPEN_MAX: usize = 8;

/// The sealed segments, oldest first.
#[derive(Debug, Default)]
pub(super) struct Sealed {
    segments: VecDeque<Closed>,
    /// The most recently used is last.
    cache: Mutex<VecDeque<Arc<Open>>>,
}

/// A sealed segment that is ready for reading.
#[derive(Debug)]
pub(super) struct Open {
    pub(super) segment: Segment,
    pub(super) blocks: Arc<[Block]>,
}

#[derive(Debug)]
struct Closed {
    path: PathBuf,
    sequence: u32,
    /// The offset after the last record.
    end: u32,
    blocks: Blocks,
}

/// Where the blocks of a sealed segment are.
#[derive(Debug)]
enum Blocks {
    File(Body),
    /// The index file could not be written. The next start tries again.
    Memory(Arc<[Block]>),
}

impl Sealed {
    /// Adds a segment that has a valid index file, and whose records end at the offset `end`.
    pub(super) fn push_indexed(&mut self, segment: &Segment, end: u32, body: Body) {
        self.push(segment, end, Blocks::File(body));
    }

    /// Adds a segment and writes its index file.
    pub(super) fn seal(&mut self, disk: &dyn Disk, segment: Segment, outline: Outline) {
        let body = index::write(disk, &segment, &outline);
        let blocks: Arc<[Block]> = outline.blocks.into();
        let place = body.map_or_else(|| Blocks::Memory(Arc::clone(&blocks)), Blocks::File);
        self.push(&segment, outline.summary.end, place);
        self.remember(Arc::new(Open { segment, blocks }));
    }

    /// Removes the oldest segment and returns its path, if its sequence number is below `sequence`.
    pub(super) fn pop_before(&mut self, sequence: u32) -> Option<PathBuf> {
        self.segments.front().filter(|oldest| oldest.sequence < sequence)?;
        self.cache.get_mut().retain(|open| open.segment.name.sequence >= sequence);
        self.segments.pop_front().map(|oldest| oldest.path)
    }

    /// The paths of the segments, oldest first.
    pub(super) fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.segments.iter().map(|closed| &closed.path)
    }

    /// Opens a segment, and rebuilds its index file if that is missing or damaged.
    pub(super) fn open(
        &self,
        disk: &dyn Disk,
        identity: &Identity,
        sequence: u32,
    ) -> Result<Arc<Open>, WalError> {
        let cached = {
            let mut cache = self.cache.lock();
            let place = cache.iter().position(|open| open.segment.name.sequence == sequence);
            place.and_then(|place| cache.remove(place))
        };
        let open = match cached {
            Some(open) => open,
            None => {
                let place = self.segments.partition_point(|closed| closed.sequence < sequence);
                Arc::new(self.segments[place].open(disk, identity)?)
            }
        };
        self.remember(Arc::clone(&open));
        Ok(open)
    }

    fn push(&mut self, segment: &Segment, end: u32, blocks: Blocks) {
        let (path, sequence) = (segment.path.clone(), segment.name.sequence);
        self.segments.push_back(Closed { path, sequence, end, blocks });
    }

    fn remember(&self, open: Arc<Open>) {
        let mut cache = self.cache.lock();
        if cache.len() == OPEN_MAX {
            cache.pop_front();
        }
        cache.push_back(open);
    }
}

impl Closed {
    fn open(&self, disk: &dyn Disk, identity: &Identity) -> Result<Open, WalError> {
        let segment = Segment::open(disk, &self.path, identity)?;
        let blocks = match &self.blocks {
            Blocks::File(body) => match index::read_blocks(disk, &segment, *body) {
                Some(blocks) => blocks.into(),
                None => self.rebuild(disk, &segment)?.into(),
            },
            Blocks::Memory(blocks) => Arc::clone(blocks),
        };
        Ok(Open { segment, blocks })
    }

    /// Reads all records, and writes the index file again. It gets the same bytes as before.
    fn rebuild(&self, disk: &dyn Disk, segment: &Segment) -> Result<Vec<Block>, WalError> {
        tracing::warn!(file = %self.path.display(), "rebuilding the unreadable index of a segment");
        let mut outline = Outline::after(segment.before);
        let mut chunks = Chunks::new(segment, offset_of(START));
        while let Some((_, record)) = chunks.record()? {
            let at = Point { index: record.index, term: record.term };
            outline.put(at, to_u32(encoded_bytes(record.payload.len())));
        }
        if outline.summary.end != self.end {
            index::revoke(disk, &self.path);
            let reason = format!("the records should end at byte {}", self.end);
            return Err(segment.corrupt(chunks.offset(), reason));
        }
        index::write(disk, segment, &outline);
        Ok(outline.blocks)
    }
}
