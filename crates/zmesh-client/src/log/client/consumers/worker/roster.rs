//! Shell: The workers of a node, for its status.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;

/// A worker that runs in a node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct WorkerStatus {
    /// Its name in the status of jobs and consumer groups.
    pub name: String,
    /// The queues or topics that it serves.
    pub queues: Vec<String>,
    /// The number of handlers that it may run at a time.
    pub concurrency: usize,
}

/// The workers that run in a node.
#[derive(Debug, Default)]
pub struct WorkerRoster {
    workers: Mutex<Vec<Weak<WorkerStatus>>>,
    attempts: AtomicU64,
}

impl WorkerRoster {
    /// Returns the workers of a node, and the number of attempts that have ended since its start.
    pub fn of(node: &Mesh) -> (Vec<WorkerStatus>, u64) {
        let Some(roster) = node.attached::<Self>() else { return Default::default() };
        let workers = Vec::from_iter(roster.workers.lock().iter().filter_map(Weak::upgrade));
        let workers = workers.into_iter().map(Arc::unwrap_or_clone).collect();
        (workers, roster.attempts.load(Ordering::Relaxed))
    }

    /// Lists a worker until the result is dropped.
    pub(super) fn add(&self, worker: WorkerStatus) -> Arc<WorkerStatus> {
        let worker = Arc::new(worker);
        let mut workers = self.workers.lock();
        workers.retain(|it| it.strong_count() > 0);
        workers.push(Arc::downgrade(&worker));
        worker
    }

    pub(super) fn count_attempt(&self) {
        self.attempts.fetch_add(1, Ordering::Relaxed);
    }
}
