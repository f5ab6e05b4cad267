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
use tokio::runtime::RuntimeFlavor;

use super::Driver;

/// The task of a driver on a multi-thread runtime.
struct Task(Arc<Mutex<Option<Driver>>>);

impl Driver {
    /// Runs the driver on its node's runtime.
    pub(crate) fn spawn(self) {
        let shared = Arc::clone(&self.shared);
        let runtime = &shared.lifecycle.runtime;
        if runtime.runtime_flavor() == RuntimeFlavor::CurrentThread {
            return drop(runtime.spawn(self));
        }
        let task = Task(Arc::new(Mutex::new(Some(self))));
        let (driver, context) = (Arc::clone(&task.0), runtime.clone());
        let send = move |waker: &Waker| {
            // A driver that is running sends the messages anyway.
            if let Some(Some(driver)) = driver.try_lock().as_deref_mut() {
                let _context = context.enter();
                driver.send_now(waker);
            }
        };
        // A node has only one driver, so the cell is still empty.
        drop(shared.send_now.set(Box::new(send)));
        runtime.spawn(task);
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
