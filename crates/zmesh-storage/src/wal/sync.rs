//! Syncs what was appended, in one go or while others read the log.
//!
//! A sync may take long, but needs only the file. A caller that shares the log takes what is [`Unsynced`],
//! syncs it without holding the log, and reports the result. Until then nobody else may write.

use std::io;
use std::sync::Arc;

use super::disk::DiskFile;
use super::error::WalError;
use super::{Point, Wal};

/// What was appended since the last sync.
#[derive(Debug)]
#[doc(hidden)]
pub struct Unsynced {
    /// None if there is nothing to do.
    file: Option<Arc<dyn DiskFile>>,
    /// Which segment, and its end.
    end: (u32, u32),
    last: Point,
}

impl Unsynced {
    /// Waits for the disk.
    ///
    /// # Errors
    ///
    /// What the system says; [`Wal::synced`] has to hear it.
    #[doc(hidden)]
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
        self.check_alive()?;
        let unsynced = self.unsynced();
        let result = unsynced.sync();
        self.synced(&unsynced, result)
    }

    /// What is to be synced.
    #[doc(hidden)]
    pub fn unsynced(&self) -> Unsynced {
        let active = self.active();
        Unsynced {
            file: self.has_unsynced().then(|| Arc::clone(&active.file)),
            end: (active.name.sequence, self.offset),
            last: self.table.last(),
        }
    }

    /// Takes what became of a sync.
    ///
    /// # Errors
    ///
    /// As [`sync`](Self::sync).
    #[doc(hidden)]
    pub fn synced(
        &mut self,
        unsynced: &Unsynced,
        result: io::Result<()>,
    ) -> Result<(), WalError> {
        self.check_alive()?;
        if let Err(error) = result {
            let error = WalError::io("sync", &self.active().path)(error);
            return Err(self.failed(error));
        }
        let end = (self.active().name.sequence, self.offset);
        assert_eq!(end, unsynced.end, "nobody writes while the log is being synced");
        self.synced_offset = self.offset;
        self.synced_index = unsynced.last.index;
        Ok(())
    }
}
