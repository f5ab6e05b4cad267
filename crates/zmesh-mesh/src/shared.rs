//! Shell: The state shared by a node's handles and its [driver](crate::driver): the core behind a
//! lock, and the driver's waker.

pub(crate) mod blocked_worker;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::Waker;
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::{Notify, OwnedSemaphorePermit, broadcast, oneshot};
use zmesh_base::time::histogram::Histogram;
use zmesh_base::{Clock, NodeId, RequestId, Time, watch};
use zmesh_protocol::pattern::Verb;
use zmesh_transport::transport;

use crate::core::Core;
use crate::error::RequestError;
use crate::event::Event;
use crate::handler::registry::Registry;
use crate::handler::unfinished::Unfinished;
use crate::lifecycle::{Lifecycle, Phase};
use crate::message::burst::{BURST_BYTES_MAX, Burst};
use crate::message::flow_control::window::Windows;
use crate::message::peer_choice::{Choice, Filter};
use crate::message::stalls::RequestMark;
use crate::message::{Message, Reply};
use crate::rights::guard::PolicyGuard;

/// The recipient of a request's result.
#[derive(Debug)]
pub(crate) enum Ticket {
    /// The caller that waits for the reply.
    Caller(oneshot::Sender<Result<Reply, RequestError>>),
    /// A flow-controlled tick has no waiting caller. Its permit is released when the
    /// acknowledgement arrives.
    Permit(Option<OwnedSemaphorePermit>),
    /// The caller of a request that has a [`RequestMark`].
    Watched(oneshot::Sender<Result<Reply, RequestError>>, RequestMark),
}

impl Ticket {
    pub(crate) fn resolve(self, result: Result<Reply, RequestError>) {
        if let Self::Caller(caller) | Self::Watched(caller, _) = self {
            // If the caller has stopped waiting, the reply is dropped with its channel.
            drop(caller.send(result));
        }
    }
}

/// The state shared by a node's handles and its driver.
pub(crate) struct Shared {
    pub(crate) clock: Clock,
    pub(crate) guard: Arc<PolicyGuard>,
    pub(crate) lifecycle: Lifecycle,
    state: Mutex<State>,
    pub(crate) registry: RwLock<Registry>,
    /// Notified when the servers in the registry change.
    pub(crate) served_changed: Notify,
    /// Signals a change of the policy or the allow-list.
    pub(crate) rights_changed: watch::Sender<()>,
    pub(crate) events: broadcast::Sender<Event>,
    /// The transport's counters, as of the last turn.
    pub(crate) transport: Mutex<transport::Counters>,
    pub(crate) unfinished: Arc<Unfinished>,
    pub(crate) windows: Windows,
    /// The durations of request handlers.
    pub(crate) handled: Histogram,
    /// The number of those handlers that have failed.
    pub(crate) handler_errors: AtomicU64,
    /// The node is draining: it finishes its requests and accepts no new ones.
    pub(crate) refuses: AtomicBool,
    /// A copy of [`Core::holds_replies`], which spares each request a lock.
    pub(crate) holds_replies: AtomicBool,
    moved: Notify,
    /// The number of tasks waiting for `moved`.
    waits: AtomicUsize,
}

pub(crate) struct State {
    pub(crate) core: Core<Ticket>,
    burst: Option<Burst>,
    /// The driver's waker, while it sleeps.
    pub(crate) waker: Option<Waker>,
    /// When the driver's timer fires.
    pub(crate) wakes_at: Option<Time>,
    /// The pause set by [`Mesh::expect_pause`](crate::mesh::Mesh::expect_pause), until the driver's next
    /// turn.
    pub(crate) pause: Option<Duration>,
}

impl State {
    /// Whether the driver has to wake before its timer fires.
    fn is_due(&mut self) -> bool {
        if self.core.has_work() || self.core.is_stopped() {
            return true;
        }
        // A request queued on a full link creates no immediate work, but its deadline may be
        // earlier than the driver's timer.
        let due = self.core.poll_timeout();
        due.is_some_and(|due| self.wakes_at.is_none_or(|at| due < at))
    }
}

impl Shared {
    pub(crate) fn new(
        clock: Clock,
        core: Core<Ticket>,
        events_max: usize,
        runtime: tokio::runtime::Handle,
    ) -> Self {
        Self {
            clock,
            guard: Arc::new(PolicyGuard::new(clock)),
            lifecycle: Lifecycle::new(runtime),
            state: Mutex::new(State {
                core,
                burst: None,
                waker: None,
                wakes_at: None,
                pause: None,
            }),
            registry: RwLock::default(),
            served_changed: Notify::new(),
            rights_changed: watch::Sender::new(()),
            events: broadcast::Sender::new(events_max),
            transport: Mutex::default(),
            unfinished: Arc::default(),
            windows: Windows::default(),
            handled: Histogram::default(),
            handler_errors: AtomicU64::new(0),
            refuses: AtomicBool::new(false),
            holds_replies: AtomicBool::new(false),
            moved: Notify::new(),
            waits: AtomicUsize::new(0),
        }
    }

    /// Stops the node: queues the participants' last ticks and the goodbyes, and wakes every waiter.
    pub(crate) fn stop(&self) {
        if !self.read(Core::is_stopped) {
            let participants = self.lifecycle.participants();
            let ticks: Vec<_> =
                participants.iter().flat_map(|participant| participant.last_ticks()).collect();
            self.with(|core, now| {
                for (to, subject, payload) in &ticks {
                    // A tick that does not fit in the queue is counted as dropped.
                    drop(core.tick(now, to.as_str(), Message::of_system(subject, payload)));
                }
                core.stop(now);
            });
        }
        self.lifecycle.advance(Phase::Stopped);
        self.moved();
    }

    /// Calls into the core until `call` returns a result, retrying whenever messages have left a
    /// queue.
    pub(crate) async fn until<R>(
        &self,
        mut call: impl FnMut(&mut Core<Ticket>, Time) -> Option<R>,
    ) -> R {
        loop {
            let _waits = WaiterGuard::new(&self.waits);
            let mut moved = std::pin::pin!(self.moved.notified());
            // Register before the call, so that no notification is missed.
            moved.as_mut().enable();
            if let Some(result) = self.with(&mut call) {
                return result;
            }
            moved.await;
        }
    }

    /// Signals that messages have left a queue, or that a queue was removed.
    pub(crate) fn moved(&self) {
        if self.waits.load(Ordering::SeqCst) > 0 {
            self.moved.notify_waiters();
        }
    }

    /// Whether this peer's requests are refused because the node is draining. The node's own
    /// requests are accepted, since unfinished handlers may still call their own node.
    pub(crate) fn refuses(&self, peer: &NodeId) -> bool {
        self.refuses.load(Ordering::Relaxed) && self.with(|core, _| core.identity().node != *peer)
    }

    /// Whether this node is itself a candidate for a message to any or all matching nodes. A sticky
    /// choice must be the same on every node, so it includes the sender. A node without a handler
    /// is excluded, since it could only refuse.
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

    /// Locks the state, after queueing any pending burst in the core.
    #[inline]
    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        if state.burst.is_some() {
            self.send_burst(&mut state);
        }
        state
    }

    #[inline(never)]
    fn send_burst(&self, state: &mut State) {
        if let Some(burst) = state.burst.take() {
            burst.send(&mut state.core, self.clock.now());
        }
    }

    /// See [`Mesh::begin_burst`](crate::mesh::Mesh::begin_burst).
    pub(crate) fn begin_burst(&self, burst: Burst) -> bool {
        let mut state = self.lock();
        if !burst.fits(&state.core) {
            return false;
        }
        state.burst = Some(burst);
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            blocked_worker::wake_driver(waker, &self.lifecycle.runtime);
        }
        true
    }

    /// See [`Mesh::extend_burst`](crate::mesh::Mesh::extend_burst).
    pub(crate) fn extend_burst(&self, bytes: usize, write: impl FnOnce(&mut BytesMut)) -> bool {
        let mut state = self.state.lock();
        let burst =
            state.burst.as_mut().filter(|burst| burst.tail.len() + bytes <= BURST_BYTES_MAX);
        burst.map(|burst| write(&mut burst.tail)).is_some()
    }

    /// Reads the core, without reading the clock or waking the driver.
    pub(crate) fn read<R>(&self, call: impl FnOnce(&Core<Ticket>) -> R) -> R {
        call(&self.lock().core)
    }

    /// Like [`read`](Self::read), for what a pending burst cannot change. The burst stays open.
    pub(crate) fn peek<R>(&self, call: impl FnOnce(&Core<Ticket>) -> R) -> R {
        call(&self.state.lock().core)
    }

    /// Calls into the core, and wakes the driver if that created work.
    pub(crate) fn with<R>(&self, call: impl FnOnce(&mut Core<Ticket>, Time) -> R) -> R {
        let mut state = self.lock();
        let result = call(&mut state.core, self.clock.now());
        self.note_held_replies(&state.core);
        self.wake_if_due(state);
        result
    }

    #[inline]
    pub(crate) fn note_held_replies(&self, core: &Core<Ticket>) {
        self.holds_replies.store(core.holds_replies(), Ordering::Relaxed);
    }

    fn wake_if_due(&self, mut state: MutexGuard<'_, State>) {
        let waker = if state.waker.is_some() && state.is_due() { state.waker.take() } else { None };
        drop(state);
        if let Some(waker) = waker {
            blocked_worker::wake_driver(waker, &self.lifecycle.runtime);
        }
    }
}

/// A request in flight; dropping it cancels the request and frees its slot.
pub(crate) struct InFlight {
    pub(crate) shared: Arc<Shared>,
    pub(crate) request: RequestId,
    pub(crate) receiver: oneshot::Receiver<Result<Reply, RequestError>>,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        // Cancel only an unresolved request. If it resolves concurrently, the core ignores its id.
        if matches!(self.receiver.try_recv(), Err(oneshot::error::TryRecvError::Empty)) {
            self.shared.with(|core, now| core.cancel(now, self.request));
        }
    }
}

/// A guard that counts one waiter.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl<'a> WaiterGuard<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self(count)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}
