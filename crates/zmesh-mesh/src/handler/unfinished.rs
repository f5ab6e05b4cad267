//! Shell: Tracks messages whose handlers have not finished: a drain waits for them, and their
//! callers may cancel them.
//!
//! A handler that completes immediately is never tracked, so most messages cost nothing. Messages
//! on their way to a runner are tracked by the batch, until one of them is cancelled.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use zmesh_base::RequestId;
use zmesh_transport::transport::Route;

use crate::lifecycle::pending_count::{Counted, Tally};

/// Identifies a request. The route is part of the key because each sender assigns its own ids, and
/// may have two links.
pub(crate) type Key = (Route, RequestId);

/// The unfinished incoming messages of a node, and their cancellation state.
#[derive(Debug, Default)]
pub(crate) struct Unfinished {
    /// The number of unfinished application messages.
    messages: Arc<Tally>,
    batches: AtomicU64,
    calls: Mutex<Calls>,
}

#[derive(Debug, Default)]
struct Calls {
    known: BTreeMap<Key, State>,
    /// The requests of each batch, by the number of its [`BatchHold`].
    batches: BTreeMap<u64, Batch>,
}

#[derive(Debug)]
struct Batch {
    requests: Vec<Key>,
    /// Those that were cancelled, whose state this batch holds.
    cancelled: Vec<Key>,
}

/// The cancellation state of a request.
#[derive(Debug, Default)]
struct State {
    cancelled: bool,
    /// The number of [`Hold`]s and waiters that refer to this state.
    holds: usize,
    wakers: Vec<Waker>,
}

impl Unfinished {
    /// The number of application messages that are queued or have a pending handler.
    pub(crate) fn messages(&self) -> usize {
        self.messages.count()
    }

    /// Waits until no application message is unfinished.
    pub(crate) async fn idle(&self) {
        self.messages.idle().await;
    }

    /// Marks a request as cancelled by its caller.
    pub(crate) fn cancel(&self, route: Route, request: RequestId) {
        let calls = &mut *self.calls.lock();
        calls.cancel_in_batches(|key| key.1 == request && key.0 == route);
        if let Some(state) = calls.known.get_mut(&(route, request)) {
            state.cancel();
        }
    }

    /// After a link has ended, cancels the requests on every route for which `reaches` is false.
    pub(crate) fn left(&self, reaches: impl Fn(Route) -> bool) {
        let mut calls = self.calls.lock();
        calls.cancel_in_batches(|(route, _)| !reaches(*route));
        let lost = calls.known.iter_mut().filter(|((route, _), _)| !reaches(*route));
        lost.for_each(|(_, state)| state.cancel());
    }

    /// Whether the request was cancelled.
    pub(crate) fn is_cancelled(&self, route: Route, request: RequestId) -> bool {
        self.calls.lock().known.get(&(route, request)).is_some_and(|state| state.cancelled)
    }

    /// Tracks a pending message until the result is dropped. System messages do not delay a drain.
    pub(crate) fn hold(
        self: &Arc<Self>,
        route: Route,
        request: RequestId,
        is_system: bool,
    ) -> Hold {
        if !is_system {
            self.messages.enter();
        }
        Hold { registration: self.register((route, request)), counts: !is_system }
    }

    /// Counts a batch of application messages, as one, until the result is dropped.
    pub(crate) fn hold_batch(self: &Arc<Self>) -> BatchHold {
        self.messages.enter();
        let number = self.batches.fetch_add(1, Ordering::Relaxed);
        BatchHold { unfinished: Arc::clone(self), number }
    }

    /// Counts messages that have arrived but are not dispatched yet, as one, until the result is
    /// dropped.
    pub(crate) fn hold_undelivered(&self) -> Counted {
        self.messages.hold()
    }

    /// Waits until the request is cancelled; forever for a tick, which has no caller.
    pub(crate) async fn cancelled(self: &Arc<Self>, route: Route, request: RequestId) {
        let registration = self.register((route, request));
        poll_fn(|cx| registration.poll_cancelled(cx)).await;
    }

    fn register(self: &Arc<Self>, key: Key) -> Registration {
        if key.1 != RequestId::NONE {
            self.calls.lock().known.entry(key).or_default().holds += 1;
        }
        Registration { unfinished: Arc::clone(self), key }
    }
}

impl Calls {
    fn cancel_in_batches(&mut self, is_cancelled: impl Fn(&Key) -> bool) {
        for Batch { requests, cancelled } in self.batches.values_mut() {
            for key in requests.extract_if(.., |key| is_cancelled(key)) {
                let state = self.known.entry(key).or_default();
                state.holds += 1;
                state.cancel();
                cancelled.push(key);
            }
        }
    }

    fn leave(&mut self, key: Key) {
        if let Some(state) = self.known.get_mut(&key) {
            state.holds -= 1;
            if state.holds == 0 {
                self.known.remove(&key);
            }
        }
    }
}

impl State {
    fn cancel(&mut self) {
        self.cancelled = true;
        self.wakers.drain(..).for_each(Waker::wake);
    }
}

/// Keeps the cancellation state of a request alive.
#[derive(Debug)]
struct Registration {
    unfinished: Arc<Unfinished>,
    key: Key,
}

impl Registration {
    fn poll_cancelled(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut calls = self.unfinished.calls.lock();
        let Some(state) = calls.known.get_mut(&self.key) else { return Poll::Pending };
        if state.cancelled {
            return Poll::Ready(());
        }
        if !state.wakers.iter().any(|waker| waker.will_wake(cx.waker())) {
            state.wakers.push(cx.waker().clone());
        }
        Poll::Pending
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if self.key.1 != RequestId::NONE {
            self.unfinished.calls.lock().leave(self.key);
        }
    }
}

/// A guard for one unfinished message.
#[derive(Debug)]
pub(crate) struct Hold {
    registration: Registration,
    counts: bool,
}

impl Drop for Hold {
    fn drop(&mut self) {
        if self.counts {
            self.registration.unfinished.messages.leave();
        }
    }
}

/// A guard for a batch of messages. One that has to wait gets a [`Hold`] of its own.
#[derive(Debug)]
pub(crate) struct BatchHold {
    unfinished: Arc<Unfinished>,
    number: u64,
}

impl BatchHold {
    /// Names the requests of the batch, so that their cancellation is remembered.
    pub(crate) fn covers(&self, requests: Vec<Key>) {
        if !requests.is_empty() {
            let batch = Batch { requests, cancelled: Vec::new() };
            self.unfinished.calls.lock().batches.insert(self.number, batch);
        }
    }
}

impl Drop for BatchHold {
    fn drop(&mut self) {
        let mut calls = self.unfinished.calls.lock();
        let batch = calls.batches.remove(&self.number);
        batch.into_iter().flat_map(|batch| batch.cancelled).for_each(|key| calls.leave(key));
        drop(calls);
        self.unfinished.messages.leave();
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;

    use zmesh_transport::transport::LinkId;

    use super::*;

    /// Each kind of cancellation is seen both by waiters and by later checks, and no state is left
    /// afterwards.
    #[test]
    fn cancellation_is_noticed() {
        let unfinished = Arc::new(Unfinished::default());
        let [first, second] = [1, 2].map(|link| (Route::Upstream(LinkId(link)), RequestId(7)));
        let holds = [first, second].map(|(route, request)| unfinished.hold(route, request, false));
        let mut cx = Context::from_waker(Waker::noop());
        let mut waits =
            [first, second].map(|(route, id)| Box::pin(unfinished.cancelled(route, id)));
        assert!(waits.iter_mut().all(|wait| wait.as_mut().poll(&mut cx).is_pending()));
        unfinished.cancel(first.0, first.1);
        assert!(waits[0].as_mut().poll(&mut cx).is_ready());
        assert!(
            unfinished.is_cancelled(first.0, first.1)
                && !unfinished.is_cancelled(second.0, second.1)
        );
        unfinished.left(|route| route == second.0);
        assert!(waits[1].as_mut().poll(&mut cx).is_pending(), "another link has ended");
        unfinished.left(|_| false);
        assert!(waits[1].as_mut().poll(&mut cx).is_ready());
        assert_eq!(unfinished.messages(), 2);
        drop((holds, waits));
        assert_eq!(unfinished.messages(), 0);
        assert!(unfinished.calls.lock().known.is_empty());
    }

    #[test]
    fn cancellation_in_a_batch_passes_to_the_message_that_leaves_it() {
        let unfinished = Arc::new(Unfinished::default());
        let [near, far] = [1, 2].map(|link| Route::Upstream(LinkId(link)));
        let keys = [(near, RequestId(1)), (near, RequestId(2)), (far, RequestId(1))];
        let cancelled = || keys.map(|(route, request)| unfinished.is_cancelled(route, request));
        let batch = unfinished.hold_batch();
        batch.covers(keys.to_vec());
        unfinished.cancel(near, RequestId(1));
        assert_eq!(cancelled(), [true, false, false]);
        unfinished.left(|route| route == near);
        assert_eq!(cancelled(), [true, false, true]);
        let own = unfinished.hold(near, RequestId(1), false);
        drop(batch);
        assert_eq!(cancelled(), [true, false, false]);
        drop(own);
        assert_eq!(unfinished.messages(), 0);
        let calls = unfinished.calls.lock();
        assert!(calls.known.is_empty() && calls.batches.is_empty());
    }

    #[test]
    fn finished_calls_leave_no_state() {
        let unfinished = Arc::new(Unfinished::default());
        let route = Route::Upstream(LinkId(1));
        let request = RequestId(1);
        drop(unfinished.hold(route, request, true));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(pin!(unfinished.cancelled(route, request)).poll(&mut cx).is_pending());
        assert!(unfinished.calls.lock().known.is_empty());
        unfinished.cancel(route, request);
        assert!(!unfinished.is_cancelled(route, request), "it was answered before");
    }
}
