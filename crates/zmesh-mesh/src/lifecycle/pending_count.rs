//! Shell: Counts unfinished items, so that a shutdown can wait until there are none.
//!
//! Counting takes no lock until something has waited.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use tokio::sync::Notify;

/// A number of unfinished items.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    count: AtomicUsize,
    is_awaited: AtomicBool,
    idle: Notify,
}

impl Tally {
    /// Counts one item until the result is dropped.
    pub(crate) fn hold(self: &Arc<Self>) -> Counted {
        self.enter();
        Counted(Arc::clone(self))
    }

    /// Counts one item until [`leave`](Self::leave) is called.
    pub(crate) fn enter(&self) {
        self.count.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn leave(&self) {
        if self.count.fetch_sub(1, Ordering::SeqCst) == 1 && self.is_awaited.load(Ordering::SeqCst)
        {
            self.idle.notify_waiters();
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::SeqCst)
    }

    /// Waits until the count is zero.
    pub(crate) async fn idle(&self) {
        self.is_awaited.store(true, Ordering::SeqCst);
        loop {
            let mut idle = std::pin::pin!(self.idle.notified());
            // Register before checking, so that no notification is missed.
            idle.as_mut().enable();
            if self.count() == 0 {
                return;
            }
            idle.await;
        }
    }
}

/// A guard for one unfinished item.
#[derive(Debug)]
#[must_use = "the item counts as finished when this is dropped"]
pub struct Counted(Arc<Tally>);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.leave();
    }
}
