//! Shell: The task that runs a [`Driver`], and lends it to callers outside the runtime's workers.
//!
//! The body of `#[tokio::main]` runs on a thread that is not a worker. To send its request, the
//! driver would have to be woken on another thread, which takes longer than the write itself. So
//! that thread [writes the request](crate::node::shared::Shared::request) in the driver's place.
//!
//! Invariant: only the task runs handlers, and drops the driver.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

use super::Driver;

/// The future of a node's task.
pub(crate) struct Task(Arc<Mutex<Option<Driver>>>);

impl Driver {
    pub(crate) fn into_task(self) -> Task {
        let (shared, has_workers) = (Arc::clone(&self.shared), !self.yields_to_callers);
        let task = Task(Arc::new(Mutex::new(Some(self))));
        if has_workers {
            let (driver, runtime) = (Arc::clone(&task.0), shared.lifecycle.runtime.clone());
            let send = move |waker: &Waker| {
                // A driver that is running sends the messages anyway.
                if let Some(Some(driver)) = driver.try_lock().as_deref_mut() {
                    let _context = runtime.enter();
                    driver.send_now(waker);
                }
            };
            // A node has only one driver, so the cell is still empty.
            drop(shared.send_now.set(Box::new(send)));
        }
        task
    }

    /// Writes the queued messages. Anything that the transport finds meanwhile is left to the task.
    fn send_now(&mut self, task: &Waker) {
        if self.closing.is_some() {
            return;
        }
        self.flush();
        self.receive(&mut Context::from_waker(task), 1);
        if !self.incoming.is_empty() || !self.reports.is_empty() {
            task.wake_by_ref();
        }
    }
}

impl Future for Task {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.0.lock().as_mut().map_or(Poll::Ready(()), |driver| Pin::new(driver).poll(cx))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        let driver = self.0.lock().take();
        drop(driver);
    }
}
