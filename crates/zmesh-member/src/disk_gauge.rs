//! Shell: The free space of a replica's disk, for status reports.
//!
//! It is measured on another thread, so that a hung disk delays no report.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_storage::wal::Disk;

/// The last measurement of the disk that holds a directory.
#[derive(Debug)]
pub(crate) struct DiskGauge {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    bytes: Mutex<Option<u64>>,
    is_measuring: AtomicBool,
}

impl DiskGauge {
    pub(crate) fn new(disk: Arc<dyn Disk>, dir: PathBuf) -> Arc<Self> {
        Arc::new(Self { disk, dir, bytes: Mutex::new(None), is_measuring: AtomicBool::new(false) })
    }

    /// Returns the last measurement, and starts the next one unless one is in progress.
    pub(crate) fn bytes(self: &Arc<Self>, node: &Mesh) -> Option<u64> {
        if !self.is_measuring.swap(true, Ordering::AcqRel) {
            let space = Arc::clone(self);
            drop(node.runtime().spawn_blocking(move || {
                let bytes = space.disk.free_bytes(&space.dir).ok().flatten();
                *space.bytes.lock() = bytes;
                space.is_measuring.store(false, Ordering::Release);
            }));
        }
        *self.bytes.lock()
    }
}
