//! Shell: Waits for the disk, with as few wake-ups as the replica's other work allows.
//!
//! Invariant: nothing reads the log while the writing thread may have it locked, because a hung
//! disk would then block the replica's thread.

use std::pin::pin;
use std::time::Duration;

use super::ReplicaDriver;
use super::handle::DriverHandle;
use super::mesh::NodeAccess;
use crate::consensus::Persist;
use crate::disk::writer::{Begun, FinishedWrite, Syncing};
use crate::machine::Machine;
use crate::status::Status;
use crate::turn::{TaskDone, TurnWork};

/// How often a replica that is blocked on disk answers status requests.
const SILENCE_MAX: Duration = Duration::from_millis(200);
/// How long a replica may be blocked on disk before it rejects blocking queries.
const HUNG_AFTER: Duration = Duration::from_secs(1);
/// The number of committed entries from which applying them during a sync is worth a wake-up.
const OVERLAPPED_FROM: u64 = 16;

impl<M: Machine + Send + 'static, N: NodeAccess> ReplicaDriver<'_, M, N> {
    /// Starts a write, and returns once the log can be read again.
    pub(super) async fn write(&mut self, work: &mut TurnWork, persist: Persist) {
        let has_work = self.core.has_more() || self.core.unapplied() >= OVERLAPPED_FROM;
        let sleeps_through = self.waiting.is_fast() && !has_work && self.arm_timer();
        self.mesh.expect_pause(self.waiting.worth_polling());
        let mut syncing = match self.waiting.write(self.store.writer(), persist).await {
            Begun::Done(written) => return self.written(work, written),
            Begun::Syncing(syncing) => syncing,
        };
        if sleeps_through && let Some(written) = self.sleep_through(&mut syncing).await {
            return self.written(work, written);
        }
        serve_status_during(&self.cached_status.0, self.shared, syncing.readable()).await;
        self.syncing = Some(syncing);
        work.writing();
    }

    pub(super) fn written(&mut self, work: &mut TurnWork, written: FinishedWrite) {
        let (persist, result) = written;
        self.mesh.expect_pause(Duration::ZERO);
        let done = TaskDone::Written(persist, result);
        work.done(&mut self.core, &self.store, &mut self.unwritten, done);
    }

    /// Waits for the end of a write, unless another turn is due first. This saves the wake-up at
    /// the start of the sync.
    async fn sleep_through(&mut self, syncing: &mut Syncing) -> Option<FinishedWrite> {
        tokio::select! {
            biased;
            written = self.waiting.finish(syncing) => return Some(written),
            () = self.shared.wake.notified() => {}
            () = &mut self.timer => {}
        }
        // The next turn must not wait for another notification.
        self.shared.wake.notify_one();
        None
    }
}

/// Waits for disk I/O, answering status requests from the cached status meanwhile. A fresh status
/// would need the log, which the writing thread has locked.
pub(super) async fn serve_status_during<D>(
    status: &Status,
    shared: &DriverHandle,
    done: impl Future<Output = D>,
) -> D {
    let (mut done, mut blocked) = (pin!(done), Duration::ZERO);
    loop {
        if let Ok(done) = tokio::time::timeout(SILENCE_MAX, &mut done).await {
            if blocked >= HUNG_AFTER {
                shared.is_hung.send_replace(false);
            }
            return done;
        }
        blocked += SILENCE_MAX;
        if blocked >= HUNG_AFTER {
            shared.is_hung.send_replace(true);
        }
        for reply in shared.take_status_requests() {
            // The caller may have stopped waiting.
            drop(reply.send(Box::new(status.clone())));
        }
    }
}
