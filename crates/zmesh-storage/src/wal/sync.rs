//! Syncs appended entries, either in one call or while other threads read the WAL.
//!
//! A sync can be slow but needs only the file. A caller that shares the WAL obtains an
//! [`Unsynced`], syncs it without holding the WAL, and reports the result. No writes are allowed in
//! between.

use std::io;
use std::sync::Arc;

use super::disk::DiskFile;
use super::error::WalError;
use super::{Point, Wal};

/// The data appended since the last sync.
#[derive(Debug)]
pub struct Unsynced {
    /// `None` if there is nothing to sync.
    file: Option<Arc<dyn DiskFile>>,
    /// The segment's sequence number and end offset.
    end: (u32, u32),
    last: Point,
}

impl Unsynced {
    /// Syncs the file, blocking until it is durable.
    ///
    /// # Errors
    ///
    /// Any I/O error. It must be passed to [`Wal::synced`].
    pub fn sync(&self) -> io::Result<()> {
        self.file.as_ref().map_or(Ok(()), |file| file.sync_data())
    }
}

impl Wal {
    /// Makes all appended entries durable.
    ///
    /// # Errors
    ///
    /// [`WalError::Poisoned`]: a write or sync failed, in this call or before. It is unknown which entries
    /// since the last success are on disk.
    pub fn sync(&mut self) -> Result<(), WalError> {
        self.check_not_poisoned()?;
        let unsynced = self.unsynced();
        let result = unsynced.sync();
        self.synced(&unsynced, result)
    }

    /// Captures the data that needs syncing.
    pub fn unsynced(&self) -> Unsynced {
        let active = &self.active;
        Unsynced {
            file: self.has_unsynced().then(|| Arc::clone(&active.file)),
            end: (active.name.sequence, self.offset),
            last: self.table.last(),
        }
    }

    /// Records the result of a sync.
    ///
    /// # Errors
    ///
    /// As [`sync`](Self::sync).
    ///
    /// # Panics
    ///
    /// The WAL was written during the sync.
    pub fn synced(&mut self, unsynced: &Unsynced, result: io::Result<()>) -> Result<(), WalError> {
        self.check_not_poisoned()?;
        if let Err(error) = result {
            let error = WalError::io("sync", &self.active.path)(error);
            return Err(self.failed(error));
        }
        let end = (self.active.name.sequence, self.offset);
        assert_eq!(end, unsynced.end, "the WAL must not be written during a sync");
        self.synced_offset = self.offset;
        self.synced_index = unsynced.last.index;
        Ok(())
    }
}
