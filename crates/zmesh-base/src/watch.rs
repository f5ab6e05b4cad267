//! Shell: A [watch channel](tokio::sync::watch) that wakes its receivers in the order in which they
//! began to wait.
//!
//! tokio wakes them in a random order, so a simulation could not be replayed from its seed.

use std::sync::Arc;

use tokio::sync::Notify;
use tokio::sync::watch::error::RecvError;
use tokio::sync::watch::{self, Ref};

/// Creates a channel with an initial value.
pub fn channel<T>(value: T) -> (Sender<T>, Receiver<T>) {
    let sender = Sender::new(value);
    let receiver = sender.subscribe();
    (sender, receiver)
}

/// The sending half; see [`watch::Sender`].
#[derive(Debug, Default)]
pub struct Sender<T> {
    inner: watch::Sender<T>,
    /// Dropped after `inner`, so that the receivers that it wakes find the channel closed.
    waiters: WatchWakers,
}

/// The receiving half; see [`watch::Receiver`].
#[derive(Debug)]
pub struct Receiver<T> {
    inner: watch::Receiver<T>,
    changed: Arc<Notify>,
}

#[derive(Debug, Default)]
struct WatchWakers(Arc<Notify>);

impl Drop for WatchWakers {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

impl<T> Sender<T> {
    /// Creates a channel without receivers.
    pub fn new(value: T) -> Self {
        Self { inner: watch::Sender::new(value), waiters: WatchWakers::default() }
    }

    /// A receiver that has seen the current value.
    pub fn subscribe(&self) -> Receiver<T> {
        Receiver { inner: self.inner.subscribe(), changed: Arc::clone(&self.waiters.0) }
    }

    /// A receiver of tokio's type, for the public API.
    pub fn subscribe_unordered(&self) -> watch::Receiver<T> {
        self.inner.subscribe()
    }

    /// The current value.
    pub fn borrow(&self) -> Ref<'_, T> {
        self.inner.borrow()
    }

    /// Sends a value, and returns the previous one.
    pub fn send_replace(&self, value: T) -> T {
        let previous = self.inner.send_replace(value);
        self.waiters.0.notify_waiters();
        previous
    }

    /// Changes the value in place.
    pub fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.inner.send_modify(modify);
        self.waiters.0.notify_waiters();
    }

    /// Notifies the receivers only if `modify` returns true, and returns its result.
    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let is_modified = self.inner.send_if_modified(modify);
        if is_modified {
            self.waiters.0.notify_waiters();
        }
        is_modified
    }
}

impl<T> Receiver<T> {
    /// The current value.
    pub fn borrow(&self) -> Ref<'_, T> {
        self.inner.borrow()
    }

    /// The current value, which is then marked as seen.
    pub fn borrow_and_update(&mut self) -> Ref<'_, T> {
        self.inner.borrow_and_update()
    }

    /// Marks the current value as unseen.
    pub fn mark_changed(&mut self) {
        self.inner.mark_changed();
    }

    /// Marks the current value as seen.
    pub fn mark_unchanged(&mut self) {
        self.inner.mark_unchanged();
    }

    /// Whether the current value is unseen.
    ///
    /// # Errors
    ///
    /// The sender is gone.
    pub fn has_changed(&self) -> Result<bool, RecvError> {
        self.inner.has_changed()
    }

    /// Waits for an unseen value, and marks it as seen. Cancel safe.
    ///
    /// # Errors
    ///
    /// The sender is gone, and its last value was seen.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            let changed = self.changed.notified();
            if self.inner.has_changed().unwrap_or(true) {
                return self.inner.changed().await;
            }
            changed.await;
        }
    }

    /// Waits for a value that is wanted, and marks it as seen. Cancel safe. `is_wanted` may be
    /// called twice for one value.
    ///
    /// # Errors
    ///
    /// The sender is gone, and its last value is not wanted.
    pub async fn wait_for(
        &mut self,
        mut is_wanted: impl FnMut(&T) -> bool,
    ) -> Result<Ref<'_, T>, RecvError> {
        while !is_wanted(&self.inner.borrow_and_update()) {
            self.changed().await?;
        }
        self.inner.wait_for(is_wanted).await
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), waiters: WatchWakers(Arc::clone(&self.waiters.0)) }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), changed: Arc::clone(&self.changed) }
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::{JoinSet, yield_now};

    use super::*;

    #[tokio::test]
    async fn receivers_wake_in_order_at_a_change_and_at_the_end() {
        for has_change in [true, false] {
            let (sender, receiver) = channel(0);
            let mut tasks = JoinSet::new();
            for number in 0..20 {
                let mut receiver = receiver.clone();
                tasks
                    .spawn(async move { (number, receiver.wait_for(|it| *it == 1).await.is_ok()) });
            }
            yield_now().await;
            if has_change {
                sender.send_replace(1);
            }
            drop(sender);
            let expected = Vec::from_iter((0..20).map(|number| (number, has_change)));
            assert_eq!(tasks.join_all().await, expected);
        }
    }
}
