//! How the WAL handles a full disk.
//!
//! Space is allocated one segment at a time, so a shortage is detected while pending writes still
//! fit. When space is short, segments are smaller and leave enough free for the owner to write a
//! snapshot, after which the log can be compacted. The WAL therefore never fills the disk
//! permanently.
//!
//! A write can still run out of space if the file is sparse, as copies may be, or if the file
//! system is copy-on-write. Such a write is rejected and may be retried; any other failure is
//! fatal.
//!
//! Invariant: the bytes after the last record are zero before another record is written.

use super::error::WalError;
use super::recovery;
use super::segment::{START, Segment};
use super::{Point, Wal};

/// A segment is nearly full when its free space is below its size divided by this. That remainder
/// is kept for pending writes when the disk is full.
const LOW_WATER_SHARE: u64 = 8;
/// The minimum segment size is the configured size divided by this.
const SMALLEST_SHARE: u64 = 8;

impl Wal {
    /// Whether the last attempt to allocate space succeeded. If not, the rest of the active segment
    /// remains available for writes that cannot be rejected.
    pub const fn has_room(&self) -> bool {
        self.has_space
    }

    /// Whether the last allocation failed or the active segment is nearly full.
    #[doc(hidden)]
    pub fn needs_space(&self) -> bool {
        !self.has_space || self.free_bytes() < self.low_water_bytes()
    }

    /// Starts a new segment if the active one is nearly full, so that a full disk is detected while
    /// pending writes still fit. Returns whether space is available.
    ///
    /// # Errors
    ///
    /// [`WalError::Poisoned`]: a write or sync failed.
    pub fn find_room(&mut self) -> Result<bool, WalError> {
        self.check_not_poisoned()?;
        if self.needs_space() {
            match self.rotate(0) {
                Ok(()) | Err(WalError::NoSpace { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(self.has_space)
    }

    /// Leaves this many bytes of the disk free when allocating a segment, if the disk reports its
    /// free space.
    pub const fn leave_free(&mut self, bytes: u64) {
        self.free_bytes_min = bytes;
    }

    /// Preallocates the space that [`Self::reset_to`] needs, so that the reset does not fail on a
    /// full disk.
    ///
    /// # Errors
    ///
    /// - [`WalError::NoSpace`]: the WAL is unchanged.
    /// - [`WalError::Poisoned`]: a write or sync failed.
    pub fn prepare_reset(&mut self, point: Point) -> Result<(), WalError> {
        self.check_not_poisoned()?;
        self.prepared = Some(self.segment_after(point)?);
        Ok(())
    }

    /// A segment with less free space than this is nearly full.
    fn low_water_bytes(&self) -> u64 {
        u64::from(self.active.allocated - START) / LOW_WATER_SHARE
    }

    /// Whether no partial write follows the last record.
    pub(super) const fn is_finished(&self) -> bool {
        self.unfinished <= self.offset
    }

    /// Completes work that failed on a full disk: records the active segment in the metadata, and
    /// erases what a rejected write left after the last record.
    pub(super) fn finish_segment(&mut self) -> Result<(), WalError> {
        if self.metadata.contents().tail.sequence != self.active.name.sequence {
            self.store(|_| {})?;
        }
        if !self.is_finished() {
            let cut = self.active.cut(self.offset, self.unfinished);
            cut.map_err(|error| self.failed(error))?;
        }
        self.unfinished = self.offset;
        Ok(())
    }

    /// The segment for a reset: the preallocated one if it matches, otherwise a new one.
    pub(super) fn segment_after(&mut self, point: Point) -> Result<Segment, WalError> {
        let sequence = self.active.name.sequence + 1;
        let fits =
            |segment: &mut Segment| segment.before == point && segment.name.sequence == sequence;
        if let Some(prepared) = self.prepared.take_if(fits) {
            return Ok(prepared);
        }
        // A reset frees more space than it allocates.
        self.free_bytes_min = 0;
        self.create_segment(point, 0)
    }

    /// Creates the next segment. It is not part of the WAL until the metadata references it.
    pub(super) fn create_segment(
        &mut self,
        before: Point,
        bytes: u64,
    ) -> Result<Segment, WalError> {
        if let Some(unused) = self.prepared.take() {
            let removed = self.disk.remove(&unused.path);
            removed.map_err(|error| self.failed(WalError::io("delete", &unused.path)(error)))?;
        }
        let needed = u64::from(START) + bytes;
        let usual = self.options.segment_bytes.max(needed);
        let smallest = (self.options.segment_bytes / SMALLEST_SHARE).max(needed);
        // If the free space is unknown, let the allocation decide.
        let free = self.disk.free_bytes(&self.dir).unwrap_or_default().unwrap_or(u64::MAX);
        // Leave a margin for the file system's own metadata.
        let free = free - free / 16;
        let bytes = usual.min(free.saturating_sub(self.free_bytes_min));
        if bytes < smallest {
            return Err(self.failed(WalError::NoSpace { bytes: smallest }));
        }
        let sequence = self.active.name.sequence + 1;
        let identity = &self.metadata.contents().identity;
        let bytes = recovery::segment_bytes(bytes)?;
        let created = Segment::create(&*self.disk, &self.dir, identity, sequence, before, bytes);
        self.has_space = created.is_ok();
        created.map_err(|error| self.failed(error))
    }

    /// Handles a failure. After a full disk the write may be retried. Any other failed write or
    /// sync poisons the WAL, because a retried sync may succeed without writing anything.
    pub(super) fn failed(&mut self, error: WalError) -> WalError {
        if matches!(error, WalError::NoSpace { .. }) {
            self.has_space = false;
            return error;
        }
        let reason = error.to_string();
        tracing::error!(dir = %self.dir.display(), reason, "the WAL accepts no more writes");
        self.poison = Some(reason.clone());
        WalError::Poisoned { reason }
    }
}
