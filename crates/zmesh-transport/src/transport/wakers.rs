//! Wakers that record which socket became ready.
//!
//! Checking every socket would cost one system call per socket per poll. With a list of woken
//! sockets, the cost depends only on how many are ready. Each socket has a [`KeyWaker`], which is
//! given to tokio instead of the caller's waker. It adds itself to the list and wakes the caller.
//!
//! Shell only in that wakers are called from other threads. Invariant: between two calls to
//! `collect`, each woken key is on the list exactly once, and the first key to be added wakes the
//! parked caller.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};

use parking_lot::Mutex;

/// The keys woken since the last collection.
#[derive(Debug)]
pub(super) struct Woken<K>(Mutex<Inner<K>>);

#[derive(Debug)]
struct Inner<K> {
    wakers: Vec<Arc<KeyWaker<K>>>,
    caller: Option<Waker>,
}

impl<K: Copy> Woken<K> {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(Inner { wakers: Vec::new(), caller: None })))
    }

    /// The waker of `key`.
    pub(super) fn waker(self: &Arc<Self>, key: K) -> Arc<KeyWaker<K>> {
        Arc::new(KeyWaker { key, listed: AtomicBool::new(false), list: Arc::clone(self) })
    }

    /// Moves the keys that were woken into `keys`.
    pub(super) fn collect(&self, keys: &mut Vec<K>) {
        for waker in self.0.lock().wakers.drain(..) {
            // Clear the flag before the key is handled, so that later wake-ups are recorded again.
            waker.listed.store(false, Ordering::Release);
            keys.push(waker.key);
        }
    }

    /// Registers `caller` to be woken when a key is added, and returns `true`. Returns `false` if
    /// the list is not empty, in which case the caller must not sleep.
    pub(super) fn park(&self, caller: &Waker) -> bool {
        let mut inner = self.0.lock();
        if !inner.wakers.is_empty() {
            return false;
        }
        match &mut inner.caller {
            Some(known) => known.clone_from(caller),
            none => *none = Some(caller.clone()),
        }
        true
    }
}

/// A waker that records its key, at most once per collection.
#[derive(Debug)]
pub(super) struct KeyWaker<K> {
    key: K,
    listed: AtomicBool,
    list: Arc<Woken<K>>,
}

impl<K: Copy> Wake for KeyWaker<K>
where
    Self: Send + Sync,
{
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.listed.swap(true, Ordering::AcqRel) {
            return;
        }
        let caller = {
            let mut inner = self.list.0.lock();
            inner.wakers.push(Arc::clone(self));
            inner.caller.take()
        };
        if let Some(caller) = caller {
            caller.wake();
        }
    }
}
