//! When the active segment is sealed, and the next one begins.
//!
//! That happens when a batch does not fit, at an entry that the owner names, or ahead of time when
//! the segment is nearly full, so that a [full disk](super::space) is found before a write fails.

use std::sync::Arc;

use super::error::WalError;
use super::outline::Outline;
use super::segment::{START, Segment};
use super::{Wal, checkpoint};

/// A segment is nearly full when its free space is below its size divided by this. That remainder
/// is kept for pending writes when the disk is full.
const LOW_WATER_SHARE: u64 = 8;

impl Wal {
    /// Makes the next [append](Self::append) start a segment at the entry `index`, unless the disk is
    /// full. [Compacting](Self::compact) up to there then leaves no earlier entry in any file. If that
    /// append fails, the entries before `index` may have been written.
    pub const fn start_segment_at(&mut self, index: u64) {
        self.segment_start = Some(index);
    }

    /// Starts a new segment unless the active one has `bytes` of free space.
    pub(super) fn rotate_if_full(&mut self, bytes: u64) -> Result<(), WalError> {
        if self.free_bytes() < bytes {
            self.rotate(bytes, self.smallest_segment())?;
        }
        Ok(())
    }

    pub(super) fn is_nearly_full(&self) -> bool {
        self.free_bytes() < u64::from(self.active.allocated - START) / LOW_WATER_SHARE
    }

    /// Starts a new segment unless the disk is full.
    pub(super) fn try_rotate(&mut self, bytes: u64, smallest: u64) -> Result<(), WalError> {
        match self.rotate(bytes, smallest) {
            Err(WalError::NoSpace { .. }) => Ok(()),
            result => result,
        }
    }

    /// Seals the active segment and starts a new one with at least `bytes` of free space, and no
    /// smaller than `smallest`.
    pub(super) fn rotate(&mut self, bytes: u64, smallest: u64) -> Result<(), WalError> {
        self.sync()?;
        self.finish_segment()?;
        let segment = self.create_segment(self.table.last(), bytes, smallest)?;
        if segment.name.sequence.is_multiple_of(checkpoint::INTERVAL) {
            checkpoint::write(&*self.disk, &segment, &self.table);
        }
        let file = Arc::clone(&self.active.file);
        let unused = self.offset..self.active.allocated;
        self.activate(segment);
        self.finish_segment()?;
        // Otherwise, records could take more space after their relocation than before.
        file.deallocate(unused.start.into()..unused.end.into());
        Ok(())
    }

    pub(super) fn activate(&mut self, segment: Segment) {
        let outline = std::mem::replace(&mut self.outline, Outline::after(segment.before));
        self.sealed.seal(&*self.disk, std::mem::replace(&mut self.active, segment), outline);
        self.offset = START;
        self.synced_offset = START;
        self.unfinished = START;
    }
}
