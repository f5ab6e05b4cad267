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
use super::segment::{START, Segment};
use super::{Point, Wal, recovery};

/// The minimum segment size is the configured size divided by this.
const SMALLEST_SHARE: u64 = 8;
/// A segment takes at most one of this many parts of the space beyond a shared reserve. Only whole
/// segments are freed, so the last ones before a full disk must be small.
const UNRESERVED_PARTS: u64 = 8;
/// A segment that takes space which was to be left free gets one of this many parts of that, or the
/// minimum. The margin that other segments leave then covers it.
const OVERDRAFT_PARTS: u64 = 64;
const OVERDRAFT_BYTES_MIN: u64 = 256 << 10;
/// The minimum for a reset, which must fit into what a full disk has left, because it frees the rest.
const RESET_BYTES: u64 = 64 << 10;

/// The disk space of a [`Wal`], in bytes.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct WalSpace {
    /// The free space of the disk when it was last measured, if the disk reports it.
    pub free: Option<u64>,
    /// The unused part of the active segment, which is allocated already.
    pub remainder: u64,
    /// How much of the free space further segments can take.
    pub allocatable: u64,
    /// The usual size of a segment.
    pub segment: u64,
}

/// What the WAL knows about the free space of its disk.
#[derive(Debug, Default)]
pub(super) struct SpaceGauge {
    free: Option<u64>,
    is_stale: bool,
    /// The free space of which only the smallest segments may take any.
    reserve: u64,
    /// The size of a batch that waits for space.
    expected: u64,
    /// The space that the active segment must offer, whatever is to be left free.
    essential: u64,
}

impl Wal {
    /// The space that is left.
    pub fn space(&self) -> WalSpace {
        let allocatable = self.allocatable(self.gauge.free.unwrap_or(u64::MAX));
        let segment = self.options.segment_bytes;
        let allocatable = if allocatable < self.smallest_segment() { 0 } else { allocatable };
        WalSpace { free: self.gauge.free, remainder: self.free_bytes(), allocatable, segment }
    }

    /// Makes the next [`find_room`](Self::find_room) measure the free space.
    pub const fn expire_free_space(&mut self) {
        self.gauge.is_stale = true;
    }

    /// Allocates only the smallest segments from the last `bytes` of the disk, which other WALs
    /// need too.
    pub const fn share_reserve(&mut self, bytes: u64) {
        self.gauge.reserve = bytes;
    }

    /// Makes [`find_room`](Self::find_room) allocate space for a batch of this size.
    pub const fn expect_batch(&mut self, bytes: u64) {
        self.gauge.expected = bytes;
    }

    /// Makes [`find_room`](Self::find_room) provide this much even if that takes space which is to be
    /// [left free](Self::leave_free). The disk then still counts as full.
    pub const fn insist_on(&mut self, bytes: u64) {
        self.gauge.essential = bytes;
    }

    /// Whether the last attempt to allocate space succeeded. If not, the rest of the active segment
    /// remains available for writes that cannot be rejected.
    pub const fn has_room(&self) -> bool {
        self.has_space
    }

    /// Whether [`find_room`](Self::find_room) has work to do.
    pub fn needs_space(&self) -> bool {
        self.needs_segment() || self.gauge.is_stale
    }

    /// Starts a new segment if the active one is nearly full, so that a full disk is detected while
    /// pending writes still fit. Returns whether space is available.
    ///
    /// # Errors
    ///
    /// [`WalError::Poisoned`]: a write or sync failed.
    pub fn find_room(&mut self) -> Result<bool, WalError> {
        self.check_not_poisoned()?;
        if self.gauge.is_stale {
            self.measure_free_space();
        }
        if self.needs_segment() {
            self.try_rotate(self.gauge.expected, self.smallest_segment())?;
        }
        if !self.has_space && self.free_bytes() < self.gauge.essential {
            let left_free = std::mem::take(&mut self.free_bytes_min);
            let bytes = (left_free / OVERDRAFT_PARTS).max(OVERDRAFT_BYTES_MIN);
            self.try_rotate(self.gauge.essential, bytes.min(self.smallest_segment()))?;
            self.free_bytes_min = left_free;
            self.has_space = false;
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

    fn needs_segment(&self) -> bool {
        !self.has_space || self.is_nearly_full() || self.free_bytes() < self.gauge.expected
    }

    fn measure_free_space(&mut self) {
        self.gauge.free = self.disk.free_bytes(&self.dir).unwrap_or_default();
        self.gauge.is_stale = false;
    }

    /// How much of `free` segments may take. It leaves a margin for the file system's metadata.
    fn allocatable(&self, free: u64) -> u64 {
        (free - free / 16).saturating_sub(self.free_bytes_min)
    }

    pub(super) const fn smallest_segment(&self) -> u64 {
        self.options.segment_bytes / SMALLEST_SHARE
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
        self.create_segment(point, 0, self.smallest_segment().min(RESET_BYTES))
    }

    /// Creates the next segment. It is not part of the WAL until the metadata references it.
    pub(super) fn create_segment(
        &mut self,
        before: Point,
        bytes: u64,
        smallest: u64,
    ) -> Result<Segment, WalError> {
        if let Some(unused) = self.prepared.take() {
            let removed = self.disk.remove(&unused.path);
            removed.map_err(|error| self.failed(WalError::io("delete", &unused.path)(error)))?;
        }
        let needed = u64::from(START) + bytes;
        let usual = self.options.segment_bytes.max(needed);
        let smallest = smallest.max(needed);
        // If the free space is unknown, let the allocation decide.
        self.measure_free_space();
        let free = self.gauge.free.unwrap_or(u64::MAX);
        let parts = if self.gauge.reserve > 0 { UNRESERVED_PARTS } else { 1 };
        let unreserved = (free.saturating_sub(self.gauge.reserve) / parts).max(smallest);
        let bytes = usual.min(self.allocatable(free)).min(unreserved);
        if bytes < smallest {
            return Err(self.failed(WalError::NoSpace { bytes: smallest }));
        }
        let sequence = self.active.name.sequence + 1;
        let identity = &self.metadata.contents().identity;
        let bytes = recovery::segment_bytes(bytes)?;
        let created = Segment::create(&*self.disk, &self.dir, identity, sequence, before, bytes);
        self.has_space = created.is_ok();
        self.gauge.free = self.gauge.free.map(|free| free.saturating_sub(bytes.into()));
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
