//! The sealed segments of a WAL, of which only a few are open at a time.
//!
//! A sealed segment costs only its path in memory. Its file and its blocks are loaded
//! when an entry is read, and stay in a small cache.
//!
//! Pure, except that it reads the disk and rebuilds index files. Invariant: the segments are
//! ordered by sequence number, without gaps.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use super::chunks::Chunks;
use super::disk::{Disk, parent};
use super::error::WalError;
use super::index;
use super::outline::{Block, Outline};
use super::record::encoded_bytes;
use super::rescan;
use super::segment::{ListedSegment, START, Segment, offset_of, to_u32};
use super::{Identity, Point};

/// Maximum open sealed segments. Each takes a file descriptor, and a thousandth of its size in
/// memory.
const OPEN_MAX: usize = 8;

/// The sealed segments, oldest first.
#[derive(Debug, Default)]
pub(super) struct Sealed {
    segments: VecDeque<ClosedSegment>,
    /// The most recently used is last.
    cache: Mutex<VecDeque<Arc<OpenSegment>>>,
}

/// A sealed segment that is ready for reading.
#[derive(Debug)]
pub(super) struct OpenSegment {
    pub(super) segment: Segment,
    pub(super) blocks: Arc<[Block]>,
}

#[derive(Debug)]
struct ClosedSegment {
    path: PathBuf,
    sequence: u32,
    /// The blocks, if the index file could not be written. The next start tries again.
    unsaved: Option<Arc<[Block]>>,
}

impl Sealed {
    /// Adds a segment that has an index file.
    pub(super) fn push_indexed(&mut self, listed: &ListedSegment) {
        let path = listed.path.clone();
        let sequence = listed.sequence;
        self.segments.push_back(ClosedSegment { path, sequence, unsaved: None });
    }

    /// Adds a segment and writes its index file.
    pub(super) fn seal(&mut self, disk: &dyn Disk, segment: Segment, outline: Outline) {
        let is_saved = index::write(disk, &segment, &outline);
        let blocks: Arc<[Block]> = outline.blocks.into();
        let unsaved = (!is_saved).then(|| Arc::clone(&blocks));
        let path = segment.path.clone();
        let sequence = segment.name.sequence;
        self.segments.push_back(ClosedSegment { path, sequence, unsaved });
        self.remember(Arc::new(OpenSegment { segment, blocks }));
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
    ) -> Result<Arc<OpenSegment>, WalError> {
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

    fn remember(&self, open: Arc<OpenSegment>) {
        let mut cache = self.cache.lock();
        if cache.len() == OPEN_MAX {
            cache.pop_front();
        }
        cache.push_back(open);
    }
}

impl ClosedSegment {
    fn open(&self, disk: &dyn Disk, identity: &Identity) -> Result<OpenSegment, WalError> {
        let segment = Segment::open(disk, &self.path, identity)?;
        let saved = || index::read(disk, &segment).map(|outline| outline.blocks.into());
        let blocks = match self.unsaved.clone().or_else(saved) {
            Some(blocks) => blocks,
            None => rebuild(disk, &segment)?.blocks.into(),
        };
        Ok(OpenSegment { segment, blocks })
    }
}

/// Reads the records of a segment and writes its index file again. If the segment is damaged too,
/// the outline ends before the damage.
fn rebuild(disk: &dyn Disk, segment: &Segment) -> Result<Outline, WalError> {
    tracing::warn!(file = %segment.path.display(), "rebuilding the index of a segment");
    let mut outline = Outline::after(segment.before);
    let mut chunks = Chunks::new(segment, offset_of(START));
    while let Some((_, record)) = chunks.record()? {
        let at = Point { index: record.index, term: record.term };
        outline.put(at, to_u32(encoded_bytes(record.payload.len())));
    }
    if chunks.ends_in_zeros()? {
        index::write(disk, segment, &outline);
    } else {
        rescan::require(disk, parent(&segment.path));
    }
    Ok(outline)
}
