//! How the log handles a full disk.
//!
//! Space is allocated one segment at a time, so a lack of it is noticed while pending writes still fit. When
//! space is short, segments are smaller, and leave enough free for the owner to write a snapshot, after which
//! the log can be cut. So the log never fills the disk for good.
//!
//! A write may still find no room where the file has holes, as copies have, and on file systems that never
//! overwrite in place. Such a write is refused and may be repeated; any other failure is final.
//!
//! Invariant: before another record is written, there are zeros behind the last one.

use super::error::WalError;
use super::recovery;
use super::segment::{START, Segment};
use super::{Point, Wal};

/// The share of a segment that is kept for pending writes when the disk is full.
const LOW_WATER_SHARE: u64 = 8;
/// Part of its usual size that a segment has at least.
const SMALLEST_SHARE: u64 = 8;

impl Wal {
    /// Whether the last attempt to allocate space succeeded. If not, there is still the rest of the last
    /// segment, for writes that cannot be refused.
    pub const fn has_room(&self) -> bool {
        self.room
    }

    /// Whether the last attempt to get space failed, or the present segment is nearly full.
    #[doc(hidden)]
    pub fn needs_room(&self) -> bool {
        !self.room || self.free_bytes() < self.low_water_bytes()
    }

    /// Begins a new segment if the present one is nearly full: a lack of space must be noticed while pending
    /// writes still fit. Returns whether there is room.
    ///
    /// # Errors
    ///
    /// [`WalError::Poisoned`]: a write or sync failed.
    pub fn find_room(&mut self) -> Result<bool, WalError> {
        self.check_alive()?;
        if self.needs_room() {
            match self.rotate(0) {
                Ok(()) | Err(WalError::NoSpace { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(self.room)
    }

    /// Leaves this many bytes of the disk free when a new segment is allocated, as far as the disk can tell.
    pub const fn leave_free(&mut self, bytes: u64) {
        self.free_bytes_min = bytes;
    }

    /// Takes the space that [`Self::reset_to`] needs, so that it does not fail for want of it.
    ///
    /// # Errors
    ///
    /// - [`WalError::NoSpace`]: the log is as it was.
    /// - [`WalError::Poisoned`]: a write or sync failed.
    pub fn prepare_reset(&mut self, point: Point) -> Result<(), WalError> {
        self.check_alive()?;
        self.prepared = Some(self.segment_after(point)?);
        Ok(())
    }

    /// With less than this, a segment is nearly full.
    fn low_water_bytes(&self) -> u64 {
        u64::from(self.active().allocated - START) / LOW_WATER_SHARE
    }

    /// Whether there is nothing behind the last record.
    pub(super) const fn is_finished(&self) -> bool {
        self.unfinished <= self.offset
    }

    /// Makes up for what found no room before: the metadata has to know the active segment, and what a
    /// refused write left behind its last record must go.
    pub(super) fn finish_segment(&mut self) -> Result<(), WalError> {
        if self.metadata.facts().tail.sequence != self.active().name.sequence {
            self.store(|_| {})?;
        }
        if !self.is_finished() {
            let cut = self.active().cut(self.offset, self.unfinished);
            cut.map_err(|error| self.failed(error))?;
        }
        self.unfinished = self.offset;
        Ok(())
    }

    /// The segment for a reset: the one that was prepared, or a new one.
    pub(super) fn segment_after(&mut self, point: Point) -> Result<Segment, WalError> {
        let sequence = self.active().name.sequence + 1;
        let fits = |made: &mut Segment| made.before == point && made.name.sequence == sequence;
        if let Some(prepared) = self.prepared.take_if(fits) {
            return Ok(prepared);
        }
        // A reset gives more space back than it takes.
        self.free_bytes_min = 0;
        self.create_segment(point, 0)
    }

    /// Creates the segment after the active one. Until the metadata knows it, it does not count.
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
        // If that is unknown, the allocation will show it.
        let free = self.disk.free_bytes(&self.dir).unwrap_or_default().unwrap_or(u64::MAX);
        // The system has to keep account of what it gives.
        let free = free - free / 16;
        let bytes = usual.min(free.saturating_sub(self.free_bytes_min));
        if bytes < smallest {
            return Err(self.failed(WalError::NoSpace { bytes: smallest }));
        }
        let sequence = self.active().name.sequence + 1;
        let identity = &self.metadata.facts().identity;
        let bytes = recovery::segment_bytes(bytes)?;
        let created = Segment::create(&*self.disk, &self.dir, identity, sequence, before, bytes);
        self.room = created.is_ok();
        created.map_err(|error| self.failed(error))
    }

    /// Handles a failure. Without room, the write may be repeated; any other failed write or sync is
    /// remembered for good, since a repeated sync may succeed without having written anything.
    pub(super) fn failed(&mut self, error: WalError) -> WalError {
        if matches!(error, WalError::NoSpace { .. }) {
            self.room = false;
            return error;
        }
        let reason = error.to_string();
        tracing::error!(dir = %self.dir.display(), reason, "the log accepts nothing more");
        self.poison = Some(reason.clone());
        WalError::Poisoned { reason }
    }
}
