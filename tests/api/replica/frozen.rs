//! A real disk that can be frozen, as during a backup: writes block until it is thawed.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};

use zmesh_storage::wal::{Disk, DiskFile, DiskLock, OpenMode, RealDisk};

/// Clones share the frozen state.
#[derive(Clone, Debug, Default)]
pub(crate) struct FrozenDisk(Arc<(Mutex<bool>, Condvar)>);

impl FrozenDisk {
    pub(crate) fn freeze(&self, is_frozen: bool) {
        *self.0.0.lock().unwrap() = is_frozen;
        self.0.1.notify_all();
    }

    fn wait(&self) {
        drop(self.0.1.wait_while(self.0.0.lock().unwrap(), |is_frozen| *is_frozen).unwrap());
    }
}

#[derive(Debug)]
struct FrozenFile(Box<dyn DiskFile>, FrozenDisk);

impl Disk for FrozenDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.wait();
        RealDisk.create_dir(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        RealDisk.list(dir)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        self.wait();
        Ok(Box::new(FrozenFile(RealDisk.open(path, mode)?, self.clone())))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.wait();
        RealDisk.remove(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.wait();
        RealDisk.rename(from, to)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.wait();
        RealDisk.sync_dir(dir)
    }

    fn try_lock(&self, path: &Path) -> io::Result<Option<Box<dyn DiskLock>>> {
        RealDisk.try_lock(path)
    }
}

impl DiskFile for FrozenFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.1.wait();
        self.0.write_at(bytes, offset)
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.1.wait();
        self.0.set_len(bytes)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.1.wait();
        self.0.allocate(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.1.wait();
        self.0.sync_data()
    }
}
