//! Stores an in-progress future between polls.
//!
//! Pure.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;

type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Holds at most one future. A clone starts empty. The lock is never contended: it only makes the
/// owner `Sync`.
pub struct Pending<T>(Mutex<Option<Boxed<T>>>);

impl<T> Pending<T> {
    /// Polls the stored future, or creates one with `start` if there is none. The future is dropped
    /// once it completes.
    pub fn poll<F>(&mut self, cx: &mut Context<'_>, start: impl FnOnce() -> F) -> Poll<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let kept = self.0.get_mut();
        let done = ready!(kept.get_or_insert_with(|| Box::pin(start())).as_mut().poll(cx));
        *kept = None;
        Poll::Ready(done)
    }
}

impl<T> Default for Pending<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> Clone for Pending<T> {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl<T> fmt::Debug for Pending<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Pending").field(&self.0.lock().is_some()).finish()
    }
}
