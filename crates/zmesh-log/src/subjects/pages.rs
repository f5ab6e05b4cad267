//! Shell: The file to which a replica moves the blocks of its subject indexes.
//!
//! Any command may need any row, so these pages cannot wait for the leader as
//! [index points](crate::machine::paging) do. The file extends this replica's memory instead: it has no
//! name, is never synced, and is filled again from the snapshot and the log after a restart.
//!
//! A page never changes, so clones of an index share it. Its space is reused after the last has dropped it.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::block::{BlockSummary, PackedBlock, RowBlock};
use crate::codec::Wire;
use crate::wal::{Disk, DiskFile, OpenMode};

/// The file's name between its creation and its removal.
const FILE: &str = "subject-pages";
/// The decoded blocks that are kept, so that a reader does not decode one for each row.
const CACHED_BLOCKS: usize = 64;

/// Where blocks are paged out to. By default, they stay in memory.
#[derive(Clone, Debug, Default)]
pub(crate) struct IndexPager(Option<Arc<PageFile>>);

#[derive(Debug)]
struct PageFile {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    file: OnceLock<Box<dyn DiskFile>>,
    table: Mutex<PageTable>,
}

#[derive(Debug, Default)]
struct PageTable {
    end: u64,
    pages: u64,
    /// The size and position of each unused slot. Sizes are powers of two, so that slots fit again.
    free: BTreeSet<(u32, u64)>,
    /// By position, with the most recently used last.
    cache: Vec<(u64, Arc<RowBlock>)>,
    is_failing: bool,
}

/// A block in the file.
#[derive(Debug)]
pub(super) struct RowPage {
    file: Arc<PageFile>,
    position: u64,
    bytes: u32,
    checksum: u32,
    pub(super) summary: BlockSummary,
}

impl IndexPager {
    /// The file is created in `dir` when the first block is paged out.
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: PathBuf) -> Self {
        let file = PageFile { disk, dir, file: OnceLock::new(), table: Mutex::default() };
        Self(Some(Arc::new(file)))
    }

    /// `None` if the block must stay in memory, where the memory account limits it.
    pub(super) fn write(&self, block: &RowBlock) -> Option<RowPage> {
        let file = self.0.as_ref()?;
        let content = block.packed(0).to_bytes();
        let bytes = u32::try_from(content.len()).ok()?;
        let checksum = crc32c::crc32c(&content);
        let position = file.table.lock().allocate(bytes);
        let summary = block.summary();
        let page = RowPage { file: Arc::clone(file), position, bytes, checksum, summary };
        let written = file.open().and_then(|it| it.write_at(&content, position));
        let was_failing = std::mem::replace(&mut file.table.lock().is_failing, written.is_err());
        if let (Err(error), false) = (&written, was_failing) {
            let dir = file.dir.display();
            tracing::warn!(%dir, %error, "cannot page out a subject index, so it stays in memory");
        }
        written.is_ok().then_some(page)
    }
}

/// It is no part of the replicated state.
impl PartialEq for IndexPager {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for IndexPager {}

impl PageFile {
    fn open(&self) -> io::Result<&dyn DiskFile> {
        if let Some(file) = self.file.get() {
            return Ok(&**file);
        }
        let path = self.dir.join(FILE);
        let file = self.disk.open(&path, OpenMode::CreateEmpty)?;
        self.disk.remove(&path)?;
        Ok(&**self.file.get_or_init(|| file))
    }
}

impl PageTable {
    fn allocate(&mut self, bytes: u32) -> u64 {
        self.pages += 1;
        let size = bytes.next_power_of_two();
        if let Some(&slot) = self.free.range((size, 0)..=(size, u64::MAX)).next() {
            self.free.remove(&slot);
            return slot.1;
        }
        self.end += u64::from(size);
        self.end - u64::from(size)
    }

    fn cached(&mut self, position: u64) -> Option<Arc<RowBlock>> {
        let at = self.cache.iter().rposition(|it| it.0 == position)?;
        self.cache[at..].rotate_left(1);
        self.cache.last().map(|it| Arc::clone(&it.1))
    }

    fn remember(&mut self, position: u64, block: Arc<RowBlock>) {
        if self.cache.len() == CACHED_BLOCKS {
            self.cache.remove(0);
        }
        self.cache.push((position, block));
    }
}

impl RowPage {
    /// # Panics
    ///
    /// If the disk has lost the page. A command can neither fail at one replica nor go on without its
    /// rows, so this stops the replica.
    pub(super) fn load(&self) -> Arc<RowBlock> {
        if let Some(block) = self.file.table.lock().cached(self.position) {
            return block;
        }
        let block = Arc::new(self.read().unwrap_or_else(|error| {
            panic!(
                "cannot read a page of a subject index in {}: {error}; no record is lost: check the \
                 disk, then restart this member, which rebuilds the pages",
                self.file.dir.display()
            )
        }));
        self.file.table.lock().remember(self.position, Arc::clone(&block));
        block
    }

    fn read(&self) -> io::Result<RowBlock> {
        let mut content = vec![0; self.bytes as usize];
        self.file.open()?.read_at(&mut content, self.position)?;
        let intact = (crc32c::crc32c(&content) == self.checksum).then_some(content);
        let block = intact.and_then(|it| PackedBlock::from_bytes(it.into()).ok()?.unpacked());
        block.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "it is damaged"))
    }
}

impl Drop for RowPage {
    fn drop(&mut self) {
        let table = &mut *self.file.table.lock();
        table.cache.retain(|it| it.0 != self.position);
        table.free.insert((self.bytes.next_power_of_two(), self.position));
        table.pages -= 1;
        if table.pages == 0 && self.file.file.get().is_none_or(|it| it.set_len(0).is_ok()) {
            (table.end, table.free) = Default::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::MemoryDisk;

    #[test]
    fn file_follows_the_live_pages_and_damage_is_noticed() {
        let disk = Arc::new(MemoryDisk::new());
        disk.create_dir("/log".as_ref()).unwrap();
        let pager = IndexPager::new(disk, "/log".into());
        let write = || pager.write(&RowBlock::default()).unwrap();
        let kept = write();
        let file = pager.0.as_ref().unwrap().open().unwrap();
        assert_eq!(BTreeSet::from_iter((0..100).map(|_| write().position)).len(), 1);
        assert!(kept.read().is_ok());
        file.write_at(&[1], kept.position).unwrap();
        assert!(kept.read().is_err());
        drop(kept);
        assert!(file.is_empty().unwrap());
    }
}
