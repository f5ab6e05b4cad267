//! Scrubs sealed segments: re-reads and verifies them incrementally while the WAL is in use.
//!
//! Rarely read data can be corrupted silently. Sealed segments are immutable, so they can be read
//! concurrently with the writer through a separate handle.
//!
//! Damage is [recorded](rescan), so that a restart does not forget it.
//!
//! Pure, except for disk access.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use super::disk::{Disk, parent};
use super::error::WalError;
use super::read_only::ReadOnlyDisk;
use super::record::{self, Damage, HEADER_BYTES, RecordContent};
use super::segment::{START, Segment, SegmentName, offset_of};
use super::{Identity, Wal, rescan, zeros};

/// An in-progress scrub of one sealed segment.
#[derive(Debug)]
pub struct SegmentScrub {
    disk: Arc<dyn Disk>,
    segment: Segment,
    offset: usize,
    /// Whether everything after `offset` has to be zero.
    has_ended: bool,
    /// The index of the last entry so far, and the one that the segment has to end with, if known.
    last: u64,
    last_expected: Option<u64>,
}

impl Wal {
    /// The paths of the sealed segments, oldest first.
    pub fn sealed(&self) -> Vec<std::path::PathBuf> {
        self.sealed.paths().cloned().collect()
    }

    /// The path of the segment that follows the sealed ones.
    pub fn active_path(&self) -> &Path {
        &self.active.path
    }
}

impl SegmentScrub {
    /// Starts a scrub by verifying the header. Returns `None` if the segment has been deleted.
    ///
    /// # Errors
    ///
    /// [`WalError`]: the header is damaged, or the file cannot be read.
    pub fn begin(
        disk: &Arc<dyn Disk>,
        path: &Path,
        identity: &Identity,
    ) -> Result<Option<Self>, WalError> {
        match Segment::open(&ReadOnlyDisk(Arc::clone(disk)), path, identity) {
            Ok(segment) => {
                let disk = Arc::clone(disk);
                let offset = offset_of(START);
                let last = segment.before.index;
                let last_expected = None;
                Ok(Some(Self { disk, segment, offset, has_ended: false, last, last_expected }))
            }
            Err(WalError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
            Err(error @ WalError::Io { .. }) => Err(error),
            Err(error) => {
                rescan::require(&**disk, parent(path));
                Err(error)
            }
        }
    }

    /// Also verifies that the segment ends where the segment at `next` begins, which shows if its
    /// last records were replaced by zeros.
    #[must_use]
    pub fn followed_by(self, next: &Path) -> Self {
        let last_expected = SegmentName::of(next).and_then(|name| name.first_index.checked_sub(1));
        Self { last_expected, ..self }
    }

    /// Verifies about `bytes_max` more bytes, or more if a record is larger. Returns the number of
    /// bytes verified; 0 at the end.
    ///
    /// # Errors
    ///
    /// [`WalError::Corrupt`]: the bytes differ from what was written. The next [`Wal::open`]
    /// refuses the segment.
    pub fn step(&mut self, bytes_max: usize) -> Result<usize, WalError> {
        let end = usize::try_from(self.segment.allocated).unwrap_or(usize::MAX);
        let left = end.saturating_sub(self.offset);
        let mut wanted = bytes_max.max(HEADER_BYTES).min(left);
        loop {
            let mut bytes = vec![0; wanted];
            let path = &self.segment.path;
            let read = self.segment.file.read_at(&mut bytes, self.offset as u64);
            read.map_err(WalError::io("read", path))?;
            let walked = self.walk(&bytes, wanted == left);
            let dir = parent(&self.segment.path);
            match walked.inspect_err(|_| rescan::require(&*self.disk, dir))? {
                Walked::To(padded_bytes) => {
                    self.offset += padded_bytes;
                    return Ok(padded_bytes);
                }
                Walked::Needs(more) => wanted = more.min(left),
            }
        }
    }

    /// Verifies the complete records in `bytes`.
    fn walk(&mut self, bytes: &[u8], is_rest: bool) -> Result<Walked, WalError> {
        let seed = self.segment.seed;
        let mut at = 0;
        while at < bytes.len() {
            let rest = &bytes[at..];
            if zeros::is_zero(rest) {
                self.has_ended = true;
                at = bytes.len();
                continue;
            }
            if self.has_ended {
                return Err(self.corrupt(at, "unexpected data after the last record"));
            }
            let is_cut = !is_rest && (rest.len() < HEADER_BYTES);
            match record::parse(rest, seed) {
                Ok((record, _)) if record.content == RecordContent::Header => {
                    return Err(self.corrupt(at, "unexpected record"));
                }
                Ok((record, padded_bytes)) => (self.last, at) = (record.index, at + padded_bytes),
                Err(Damage::Cut) if !is_rest => return Ok(self.cut(at, rest)),
                Err(_) if is_cut => return Ok(self.cut(at, rest)),
                Err(damage) => return Err(self.corrupt(at, damage)),
            }
        }
        match self.last_expected.filter(|last| is_rest && *last != self.last) {
            Some(last) => {
                Err(self.corrupt(at, format!("the segment should end with entry {last}")))
            }
            None => Ok(Walked::To(at)),
        }
    }

    /// Handles a record that extends past the buffer: defers it to the next step or, if it is the
    /// first, requests more bytes.
    fn cut(&self, at: usize, rest: &[u8]) -> Walked {
        match at {
            0 => Walked::Needs(record::padded_bytes(rest, self.segment.seed).unwrap_or(usize::MAX)),
            at => Walked::To(at),
        }
    }

    fn corrupt(&self, at: usize, reason: impl ToString) -> WalError {
        self.segment.corrupt(self.offset + at, reason)
    }
}

enum Walked {
    /// Everything before this offset is valid.
    To(usize),
    /// This many bytes are needed to verify the first record.
    Needs(usize),
}
