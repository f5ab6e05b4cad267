//! Shell: Messages whose handlers are not done: a drain waits for them, and their callers may give up.
//!
//! A handler that finishes at once is never in here, so that most messages cost nothing.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::id::RequestId;
use crate::transport::Route;

/// Names a request: ids belong to their sender, which may be linked in two ways.
type Key = (Route, RequestId);

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct InHand {
    /// Messages of applications.
    messages: AtomicUsize,
    idle: Notify,
    calls: Mutex<BTreeMap<Key, State>>,
}

/// What is known of the caller of a request.
#[derive(Debug, Default)]
struct State {
    given_up: bool,
    /// How many [`Hold`]s and waits refer to it.
    holds: usize,
    wakers: Vec<Waker>,
}

impl InHand {
    /// How many messages of applications wait for a handler, or have one that waits.
    pub(crate) fn messages(&self) -> usize {
        self.messages.load(Ordering::SeqCst)
    }

    /// Waits until there are none.
    pub(crate) async fn idle(&self) {
        loop {
            let mut idle = std::pin::pin!(self.idle.notified());
            // Before the look, so that no end falls between the two.
            idle.as_mut().enable();
            if self.messages() == 0 {
                return;
            }
            idle.await;
        }
    }

    /// The caller does not want the reply any more.
    pub(crate) fn give_up(&self, route: Route, request: RequestId) {
        if let Some(state) = self.calls.lock().get_mut(&(route, request)) {
            state.give_up();
        }
    }

    /// A link has ended: replies by a route that `reaches` nobody are not waited for.
    pub(crate) fn left(&self, reaches: impl Fn(Route) -> bool) {
        let mut calls = self.calls.lock();
        let lost = calls.iter_mut().filter(|((route, _), _)| !reaches(*route));
        lost.for_each(|(_, state)| state.give_up());
    }

    /// Whether nobody waits for the reply any more.
    pub(crate) fn is_given_up(&self, route: Route, request: RequestId) -> bool {
        self.calls.lock().get(&(route, request)).is_some_and(|state| state.given_up)
    }

    /// Counts a message that has to wait, until the result is dropped. What the system's handlers hold is no
    /// business of an application that drains.
    pub(crate) fn hold(
        self: &Arc<Self>,
        route: Route,
        request: RequestId,
        is_system: bool,
    ) -> Hold {
        if !is_system {
            self.messages.fetch_add(1, Ordering::SeqCst);
        }
        Hold { known: self.know((route, request)), counts: !is_system }
    }

    /// Waits until the caller gives up; for ever with a tick, which has no caller.
    pub(crate) async fn given_up(self: &Arc<Self>, route: Route, request: RequestId) {
        let known = self.know((route, request));
        poll_fn(|cx| known.poll_given_up(cx)).await;
    }

    fn know(self: &Arc<Self>, key: Key) -> Known {
        if key.1 != RequestId::NONE {
            self.calls.lock().entry(key).or_default().holds += 1;
        }
        Known { in_hand: Arc::clone(self), key }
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
    fn give_up(&mut self) {
        self.given_up = true;
        self.wakers.drain(..).for_each(Waker::wake);
    }
}

/// Keeps what is known of a caller.
#[derive(Debug)]
struct Known {
    in_hand: Arc<InHand>,
    key: Key,
}

impl Known {
    fn poll_given_up(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut calls = self.in_hand.calls.lock();
        let Some(state) = calls.get_mut(&self.key) else { return Poll::Pending };
        if state.given_up {
            return Poll::Ready(());
        }
        if !state.wakers.iter().any(|waker| waker.will_wake(cx.waker())) {
            state.wakers.push(cx.waker().clone());
        }
        Poll::Pending
    }
}

impl Drop for Known {
    fn drop(&mut self) {
        if self.key.1 != RequestId::NONE {
            self.in_hand.leave(self.key);
        }
    }
}

/// A message in hand.
#[derive(Debug)]
pub(crate) struct Hold {
    known: Known,
    counts: bool,
}

impl Drop for Hold {
    fn drop(&mut self) {
        let in_hand = &self.known.in_hand;
        if self.counts && in_hand.messages.fetch_sub(1, Ordering::SeqCst) == 1 {
            in_hand.idle.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;

    use super::*;
    use crate::transport::LinkId;

    /// Each way in which a caller ends is noticed, by those who wait and by those who look later; nothing is
    /// kept afterwards.
    #[test]
    fn caller_that_gives_up_is_noticed() {
        let in_hand = Arc::new(InHand::default());
        let [first, second] = [1, 2].map(|link| (Route::Upstream(LinkId(link)), RequestId(7)));
        let holds = [first, second].map(|(route, request)| in_hand.hold(route, request, false));
        let mut cx = Context::from_waker(Waker::noop());
        let mut waits = [first, second].map(|(route, id)| Box::pin(in_hand.given_up(route, id)));
        assert!(waits.iter_mut().all(|wait| wait.as_mut().poll(&mut cx).is_pending()));
        in_hand.give_up(first.0, first.1);
        assert!(waits[0].as_mut().poll(&mut cx).is_ready());
        assert!(in_hand.is_given_up(first.0, first.1) && !in_hand.is_given_up(second.0, second.1));
        in_hand.left(|route| route == second.0);
        assert!(waits[1].as_mut().poll(&mut cx).is_pending(), "another link has ended");
        in_hand.left(|_| false);
        assert!(waits[1].as_mut().poll(&mut cx).is_ready());
        assert_eq!(in_hand.messages(), 2);
        drop((holds, waits));
        assert_eq!(in_hand.messages(), 0);
        assert!(in_hand.calls.lock().is_empty());
    }

    #[test]
    fn nothing_is_kept_of_calls_that_are_over() {
        let in_hand = Arc::new(InHand::default());
        let (route, request) = (Route::Upstream(LinkId(1)), RequestId(1));
        drop(in_hand.hold(route, request, true));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(pin!(in_hand.given_up(route, request)).poll(&mut cx).is_pending());
        assert!(in_hand.calls.lock().is_empty());
        in_hand.give_up(route, request);
        assert!(!in_hand.is_given_up(route, request), "it was answered before");
    }
}
