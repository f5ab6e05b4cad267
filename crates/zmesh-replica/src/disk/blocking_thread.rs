//! Shell: Holds on to one thread of the runtime's blocking pool across consecutive writes.
//!
//! The pool wakes its threads round-robin, while holding a lock that the woken thread needs.
//! Compared with a dedicated waiting thread, this costs two extra context switches per write.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

/// The thread returns to the pool after this idle time, or after this many jobs, since other work
/// may be waiting for it.
const IDLE_MAX: Duration = Duration::from_millis(10);
const JOBS_MAX: usize = 256;

type BoxedJob = Box<dyn FnOnce() + Send>;

/// Runs jobs one at a time. The next job is submitted only after the previous one has finished.
pub(super) struct DiskThread {
    /// Whether jobs may block. An in-memory disk needs no thread.
    blocks: bool,
    shared: Arc<(Mutex<ThreadState>, Condvar)>,
}

#[derive(Default)]
struct ThreadState {
    /// Whether a thread will pick up `next`.
    has_thread: bool,
    next: Option<BoxedJob>,
}

/// A handle to the result of a job.
#[derive(Debug)]
pub(super) struct PendingCall<T> {
    result: oneshot::Receiver<std::thread::Result<T>>,
}

impl DiskThread {
    pub(super) fn new(blocks: bool) -> Self {
        Self { blocks, shared: Arc::default() }
    }

    /// Starts a job.
    pub(super) fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> PendingCall<T> {
        let (sender, result) = oneshot::channel();
        let job = move || drop(sender.send(catch_unwind(AssertUnwindSafe(work))));
        if self.blocks {
            self.submit(Box::new(job));
        } else {
            drop(tokio::spawn(async { job() }));
        }
        PendingCall { result }
    }

    fn submit(&self, job: BoxedJob) {
        let mut state = self.shared.0.lock();
        assert!(state.next.replace(job).is_none(), "the last job has ended");
        let has_thread = std::mem::replace(&mut state.has_thread, true);
        drop(state);
        if has_thread {
            self.shared.1.notify_one();
        } else {
            let shared = Arc::clone(&self.shared);
            tokio::task::spawn_blocking(move || serve(&shared.0, &shared.1));
        }
    }
}

fn serve(state: &Mutex<ThreadState>, wake: &Condvar) {
    for left in (0..JOBS_MAX).rev() {
        let mut state = state.lock();
        wake.wait_while_for(&mut state, |state| state.next.is_none(), IDLE_MAX);
        state.has_thread = state.next.is_some() && left > 0;
        let Some(job) = state.next.take() else { return };
        drop(state);
        job();
    }
}

impl fmt::Debug for DiskThread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").field("blocks", &self.blocks).finish_non_exhaustive()
    }
}

impl<T> PendingCall<T> {
    pub(super) fn is_finished(&self) -> bool {
        !self.result.is_empty()
    }

    /// Waits for the result, propagating a panic of the job. Cancel safe.
    pub(super) async fn result(&mut self) -> T {
        match (&mut self.result).await {
            Ok(result) => result.unwrap_or_else(|panic| resume_unwind(panic)),
            // The runtime is shutting down, and will drop this task.
            Err(_) => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_workers_share_a_pool_of_one_thread() {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.max_blocking_threads(1).build().unwrap().block_on(async {
            let busy = DiskThread::new(true);
            let other = DiskThread::new(true);
            busy.run(|| ()).result().await;
            let waiting = other.run(|| ());
            for number in 0..2 * JOBS_MAX {
                assert_eq!(busy.run(move || number).result().await, number);
            }
            assert!(waiting.is_finished());
            assert_eq!(other.run(|| 7).result().await, 7, "after its thread was idle");
        });
    }

    #[tokio::test]
    #[should_panic = "of the job"]
    async fn panic_reaches_the_caller() {
        DiskThread::new(true).run(|| panic!("of the job")).result().await
    }
}
