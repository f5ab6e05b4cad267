//! Shell: What the handles of a node and its [driver](super::driver) share: the core behind a lock, and a way
//! to wake the driver.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Waker;
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::{Notify, OwnedSemaphorePermit, broadcast, oneshot};

use super::burst::{BURST_BYTES_MAX, Burst};
use super::core::{Core, Reply};
use super::error::RequestError;
use super::event::Event;
use super::in_hand::InHand;
use super::pace::Paces;
use super::registry::Registry;
use super::route::{Choice, Filter};
use crate::id::{NodeId, RequestId};
use crate::protocol::handlers::Verb;
use crate::time::histogram::Histogram;
use crate::time::{Clock, Time};
use crate::transport;

/// Who hears what became of a request.
#[derive(Debug)]
pub(crate) enum Ticket {
    /// The caller that waits for the reply.
    Caller(oneshot::Sender<Result<Reply, RequestError>>),
    /// Nobody: this is the place of a tick among those that its receiver has not taken.
    Place(Option<OwnedSemaphorePermit>),
}

impl Ticket {
    pub(crate) fn resolve(self, result: Result<Reply, RequestError>) {
        if let Self::Caller(caller) = self {
            // If it has stopped waiting, the reply is dropped with its channel.
            drop(caller.send(result));
        }
    }
}

/// What handles of a node and its driver share.
pub(crate) struct Shared {
    pub(crate) clock: Clock,
    state: Mutex<State>,
    pub(crate) registry: RwLock<Registry>,
    pub(crate) events: broadcast::Sender<Event>,
    /// What the transport counted, as of the last turn.
    pub(crate) transport: Mutex<transport::Counters>,
    pub(crate) in_hand: Arc<InHand>,
    pub(crate) paces: Paces,
    /// How long handlers take for requests.
    pub(crate) handled: Histogram,
    /// The node drains: it answers what it has, and takes no more.
    pub(crate) refuses: AtomicBool,
    moved: Notify,
    /// How many wait for `moved`.
    waits: AtomicUsize,
}

pub(super) struct State {
    pub(super) core: Core<Ticket>,
    burst: Option<Burst>,
    /// The driver's, while it sleeps.
    pub(super) waker: Option<Waker>,
    /// When the driver wakes up by itself.
    pub(super) wakes_at: Option<Time>,
    /// What [`Node::expect_pause`](super::Node::expect_pause) has said, until the driver's next turn.
    pub(super) pause: Option<Duration>,
}

impl State {
    /// Whether the driver has to wake earlier than it would.
    fn is_due(&mut self) -> bool {
        if self.core.has_work() || self.core.is_stopped() {
            return true;
        }
        // A request to a full link causes no work, but its deadline may be the next one.
        let due = self.core.poll_timeout();
        due.is_some_and(|due| self.wakes_at.is_none_or(|at| due < at))
    }
}

impl Shared {
    pub(crate) fn new(clock: Clock, core: Core<Ticket>, events_max: usize) -> Self {
        Self {
            clock,
            state: Mutex::new(State {
                core,
                burst: None,
                waker: None,
                wakes_at: None,
                pause: None,
            }),
            registry: RwLock::default(),
            events: broadcast::Sender::new(events_max),
            transport: Mutex::default(),
            in_hand: Arc::default(),
            paces: Paces::default(),
            handled: Histogram::default(),
            refuses: AtomicBool::new(false),
            moved: Notify::new(),
            waits: AtomicUsize::new(0),
        }
    }

    /// Calls into the core until that has a result, again whenever messages have left a queue.
    pub(crate) async fn until<R>(
        &self,
        mut call: impl FnMut(&mut Core<Ticket>, Time) -> Option<R>,
    ) -> R {
        loop {
            let _waits = Waits::new(&self.waits);
            let mut moved = std::pin::pin!(self.moved.notified());
            // Before the call, so that nothing falls between the two.
            moved.as_mut().enable();
            if let Some(result) = self.with(&mut call) {
                return result;
            }
            moved.await;
        }
    }

    /// Messages have left a queue, or a queue has gone.
    pub(crate) fn moved(&self) {
        if self.waits.load(Ordering::SeqCst) > 0 {
            self.moved.notify_waiters();
        }
    }

    /// Whether a request of this peer is refused. Handlers that finish may need their own node.
    pub(crate) fn refuses(&self, peer: &NodeId) -> bool {
        self.refuses.load(Ordering::Relaxed) && self.with(|core, _| core.identity().node != *peer)
    }

    /// Whether this node counts among those that may get a message for any or all of them. A sticky choice is the
    /// same whoever asks, so the asker counts. Without a handler it could only refuse.
    pub(crate) fn counts(
        &self,
        filter: &Filter,
        choice: Option<&Choice>,
        verb: Verb,
        subject: &str,
    ) -> bool {
        if !filter.is_with_self() && !matches!(choice, Some(Choice::Sticky(_))) {
            return false;
        }
        let registry = self.registry.read();
        match verb {
            Verb::Request => registry.handlers.request_handler(subject).is_some(),
            Verb::Tick => registry.handlers.tick_handlers(subject).next().is_some(),
        }
    }

    /// The state, with everything in the core that was sent so far.
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        if let Some(burst) = state.burst.take() {
            burst.send(&mut state.core, self.clock.now());
        }
        state
    }

    /// See [`Node::begin_burst`](super::Node::begin_burst).
    pub(super) fn begin_burst(&self, burst: Burst) -> bool {
        let mut state = self.lock();
        if !burst.fits(&state.core) {
            return false;
        }
        state.burst = Some(burst);
        let waker = state.waker.take();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
        true
    }

    /// See [`Node::extend_burst`](super::Node::extend_burst).
    pub(super) fn extend_burst(&self, bytes: usize, write: impl FnOnce(&mut BytesMut)) -> bool {
        let mut state = self.state.lock();
        let burst = state.burst.as_mut().filter(|it| it.tail.len() + bytes <= BURST_BYTES_MAX);
        burst.map(|burst| write(&mut burst.tail)).is_some()
    }

    /// Looks at the core, which needs neither the clock nor the driver.
    pub(crate) fn read<R>(&self, look: impl FnOnce(&Core<Ticket>) -> R) -> R {
        look(&self.lock().core)
    }

    /// Calls into the core and wakes the driver if that made work for it.
    pub(crate) fn with<R>(&self, call: impl FnOnce(&mut Core<Ticket>, Time) -> R) -> R {
        let mut state = self.lock();
        let result = call(&mut state.core, self.clock.now());
        let waker = match state.waker.is_some() && state.is_due() {
            true => state.waker.take(),
            false => None,
        };
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        result
    }
}

/// A request in flight; dropping it frees its place in the table.
pub(crate) struct InFlight {
    pub(crate) shared: Arc<Shared>,
    pub(crate) request: RequestId,
    pub(crate) receiver: oneshot::Receiver<Result<Reply, RequestError>>,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        // Resolved or not: the core ignores an id that is not in flight.
        if matches!(self.receiver.try_recv(), Err(oneshot::error::TryRecvError::Empty)) {
            self.shared.with(|core, now| core.cancel(now, self.request));
        }
    }
}

/// Counts somebody who waits.
struct Waits<'a>(&'a AtomicUsize);

impl<'a> Waits<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self(count)
    }
}

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}
