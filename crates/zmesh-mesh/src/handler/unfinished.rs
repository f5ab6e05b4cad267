//! Shell: Tracks messages whose handlers have not finished: a drain waits for them, and their
//! callers may cancel them.
//!
//! A handler that completes immediately is never tracked, so most messages cost nothing.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use zmesh_base::RequestId;
use zmesh_transport::transport::Route;

use crate::lifecycle::pending_count::{Counted, Tally};

/// Identifies a request. The route is part of the key because each sender assigns its own ids, and
/// may have two links.
type Key = (Route, RequestId);

/// The unfinished incoming messages of a node, and their cancellation state.
#[derive(Debug, Default)]
pub(crate) struct Unfinished {
    /// The number of unfinished application messages.
    messages: Arc<Tally>,
    calls: Mutex<BTreeMap<Key, State>>,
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
        if let Some(state) = self.calls.lock().get_mut(&(route, request)) {
            state.cancel();
        }
    }

    /// After a link has ended, cancels the requests on every route for which `reaches` is false.
    pub(crate) fn left(&self, reaches: impl Fn(Route) -> bool) {
        let mut calls = self.calls.lock();
        let lost = calls.iter_mut().filter(|((route, _), _)| !reaches(*route));
        lost.for_each(|(_, state)| state.cancel());
    }

    /// Whether the request was cancelled.
    pub(crate) fn is_cancelled(&self, route: Route, request: RequestId) -> bool {
        self.calls.lock().get(&(route, request)).is_some_and(|state| state.cancelled)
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
            self.calls.lock().entry(key).or_default().holds += 1;
        }
        Registration { unfinished: Arc::clone(self), key }
    }

    fn leave(&self, key: Key) {
        let mut calls = self.calls.lock();
        if let Some(state) = calls.get_mut(&key) {
            state.holds -= 1;
            if state.holds == 0 {
                calls.remove(&key);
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
        let Some(state) = calls.get_mut(&self.key) else { return Poll::Pending };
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
            self.unfinished.leave(self.key);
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
        assert!(unfinished.calls.lock().is_empty());
    }

    #[test]
    fn finished_calls_leave_no_state() {
        let unfinished = Arc::new(Unfinished::default());
        let route = Route::Upstream(LinkId(1));
        let request = RequestId(1);
        drop(unfinished.hold(route, request, true));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(pin!(unfinished.cancelled(route, request)).poll(&mut cx).is_pending());
        assert!(unfinished.calls.lock().is_empty());
        unfinished.cancel(route, request);
        assert!(!unfinished.is_cancelled(route, request), "it was answered before");
    }
}
