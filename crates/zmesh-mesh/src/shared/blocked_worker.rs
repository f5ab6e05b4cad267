//! Shell: Keeps a node running while a handler blocks a worker of a multi-thread runtime.
//!
//! Idle workers do not help by themselves, for two reasons. A task that is woken from a worker goes
//! into that worker's LIFO slot, from which no other worker can steal it. And only one idle worker
//! waits for sockets and timers: when it leaves to run a task, no other takes its place unless it
//! is notified. Putting a task into a worker's run queue solves both, because that notifies an idle
//! worker.

use std::cell::Cell;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};

use tokio::runtime;

thread_local! {
    /// Whether this thread is a worker that is running application code.
    static IN_HANDLER: Cell<bool> = const { Cell::new(false) };
}

/// Runs application code, which may block this worker. `run` must not unwind.
#[inline(always)]
pub(crate) fn in_handler<T>(run: impl FnOnce() -> T) -> T {
    let before = IN_HANDLER.replace(true);
    let result = run();
    IN_HANDLER.set(before);
    result
}

/// Wakes a node's driver so that it runs even if the calling handler blocks afterwards.
pub(crate) fn wake_driver(driver: Waker, runtime: &runtime::Handle) {
    driver.wake();
    if IN_HANDLER.get() {
        // The new task moves the driver from the LIFO slot to the run queue.
        runtime.spawn(async {});
    }
}

/// Sends a task through its worker's run queue before it runs application code.
#[derive(Debug, Default)]
pub(crate) struct Requeue {
    is_queued: bool,
}

impl Requeue {
    /// Returns `Pending` and `Ready` alternately.
    pub(crate) fn poll(&mut self, cx: &Context<'_>) -> Poll<()> {
        self.is_queued = !self.is_queued;
        if !self.is_queued {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

/// Sends the current task through its worker's run queue once.
pub(crate) async fn requeue() {
    let mut requeue = Requeue::default();
    poll_fn(|cx| requeue.poll(cx)).await;
}
