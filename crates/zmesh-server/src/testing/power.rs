//! Shell: In-memory disks that lose unsynced writes when a test cuts the power.

use std::sync::Arc;

use zmesh_base::internals;
use zmesh_replica::SyncMode;

use super::{TestCluster, TestClusterBuilder};
use crate::wal::{Disk, Keep, MemoryDisk, RealDisk};

impl TestClusterBuilder {
    /// Sets when writes are synced to disk [default: [`SyncMode::Always`]].
    pub fn sync(mut self, mode: SyncMode) -> Self {
        self.config.sync = mode;
        self
    }

    /// Uses in-memory disks instead of the temporary directory, so that a test can [cut the
    /// power](TestCluster::cut_power).
    pub fn memory_disks(mut self) -> Self {
        self.config.memory_disks = true;
        self
    }
}

#[internals]
impl TestCluster {
    /// Kills a node and simulates a power cut: unsynced writes are lost, and synced ones survive a
    /// restart.
    ///
    /// # Panics
    ///
    /// Panics if the cluster was not built with [`memory_disks`](TestClusterBuilder::memory_disks).
    pub fn cut_power(&mut self, number: usize) {
        self.kill(number);
        let disk = self.members[number].disk.as_ref().expect("the cluster uses memory disks");
        // All unsynced data is lost, so the seed is irrelevant.
        disk.crash(&mut fastrand::Rng::with_seed(0), Keep::Nothing);
    }

    /// Returns a node's disk, if the cluster uses
    /// [`memory_disks`](TestClusterBuilder::memory_disks).
    #[internal]
    pub(crate) fn disk(&self, number: usize) -> Option<&MemoryDisk> {
        self.members[number].disk.as_ref()
    }
}

/// Returns the given in-memory disk, or the real disk.
pub(super) fn disk(of: Option<&MemoryDisk>) -> Arc<dyn Disk> {
    match of {
        Some(disk) => Arc::new(disk.clone()),
        None => Arc::new(RealDisk),
    }
}
