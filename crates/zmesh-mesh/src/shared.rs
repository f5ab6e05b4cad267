//! Shell: The state shared by a node's handles and its [driver](crate::driver): the core behind a
//! lock, and the driver's waker.

pub(crate) mod blocked_worker;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::Waker;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::{Notify, broadcast, oneshot};
use zmesh_base::time::histogram::Histogram;
use zmesh_base::{Clock, NodeId, RequestId, Time, watch};
use zmesh_protocol::pattern::Verb;
use zmesh_transport::transport;

use crate::core::Core;
use crate::error::RequestError;
use crate::event::Event;
use crate::handler::queue::Payloads;
use crate::handler::registry::Registry;
use crate::handler::unfinished::Unfinished;
use crate::lifecycle::{Lifecycle, Phase};
use crate::message::flow_control::lines::WaitingLines;
use crate::message::peer_choice::{Choice, Filter};
use crate::message::stalls::RequestMark;
use crate::message::{Message, Reply};
use crate::rights::guard::PolicyGuard;

/// The recipient of a request's result.
#[derive(Debug)]
pub(crate) enum Ticket {
    /// The caller that waits for the reply.
    Caller(oneshot::Sender<Result<Reply, RequestError>>),
    /// The caller of a request that has a [`RequestMark`].
    Watched(oneshot::Sender<Result<Reply, RequestError>>, RequestMark),
}

impl Ticket {
    pub(crate) fn resolve(self, result: Result<Reply, RequestError>) {
        let (Self::Caller(caller) | Self::Watched(caller, _)) = self;
        // If the caller has stopped waiting, the reply is dropped with its channel.
        drop(caller.send(result));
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
    pub(crate) payloads: Payloads,
    pub(crate) waiting_ticks: WaitingLines,
    /// The durations of request handlers.
    pub(crate) handled: Histogram,
    /// The number of those handlers that have failed.
    pub(crate) handler_errors: AtomicU64,
    /// The node is draining: it finishes its requests and accepts no new ones.
    pub(crate) refuses: AtomicBool,
    /// Copies from the core, which spare each message a lock: [`Core::holds_replies`], the revision
    /// of its peers, and whether the policy limits this node itself.
    pub(crate) holds_replies: AtomicBool,
    pub(crate) peers_revision: AtomicU64,
    pub(crate) peers_changed: Notify,
    pub(crate) is_restricted: AtomicBool,
    /// See [`Mesh::begin_batch`](crate::mesh::Mesh::begin_batch).
    has_batch: AtomicBool,
    moved: Notify,
    /// The number of tasks waiting for `moved`.
    waits: AtomicUsize,
}

pub(crate) struct State {
    pub(crate) core: Core<Ticket>,
    /// The last reading of the clock.
    pub(crate) read_at: Time,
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
            payloads: Payloads::new(core.settings.queue),
            state: Mutex::new(State {
                core,
                read_at: clock.now(),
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
            waiting_ticks: WaitingLines::default(),
            handled: Histogram::default(),
            handler_errors: AtomicU64::new(0),
            refuses: AtomicBool::new(false),
            holds_replies: AtomicBool::new(false),
            peers_revision: AtomicU64::new(0),
            peers_changed: Notify::new(),
            is_restricted: AtomicBool::new(false),
            has_batch: AtomicBool::new(false),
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
            let moved = self.next_move();
            if let Some(result) = self.with(&mut call) {
                return result;
            }
            moved.await;
        }
    }

    /// Waits while `until` returns a time, which is when its answer may change without an event.
    pub(crate) async fn wait_while(&self, until: impl Fn(&Core<Ticket>, Time) -> Option<Time>) {
        loop {
            let moved = self.next_move();
            let Some(until) = self.with(|core, now| until(core, now).filter(|it| now < *it)) else {
                return;
            };
            drop(tokio::time::timeout_at(self.clock.instant(until), moved).await);
        }
    }

    /// Completes at the first [`moved`](Self::moved) after this call, also if that precedes its
    /// first poll.
    pub(crate) fn next_move(&self) -> impl Future<Output = ()> {
        let waits = WaiterGuard::new(&self.waits);
        let moved = self.moved.notified();
        async move {
            moved.await;
            drop(waits);
        }
    }

    /// Signals that messages have left a queue, or that the links have changed.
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

    #[inline]
    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// See [`Mesh::begin_batch`](crate::mesh::Mesh::begin_batch).
    pub(crate) fn begin_batch(&self) {
        self.has_batch.store(true, Ordering::Release);
        let waker = self.lock().waker.take();
        if let Some(waker) = waker {
            blocked_worker::wake_driver(waker, &self.lifecycle.runtime);
        }
    }

    pub(crate) fn end_batch(&self) {
        self.has_batch.store(false, Ordering::Release);
    }

    #[inline]
    pub(crate) fn has_batch(&self) -> bool {
        self.has_batch.load(Ordering::Acquire)
    }

    /// Lets the participants queue their pending batch. The core must not be locked.
    #[inline]
    pub(crate) fn send_batch(&self) {
        if self.has_batch() {
            self.lifecycle.participants().iter().for_each(|participant| participant.send_batch());
        }
    }

    /// Reads the core, without reading the clock or waking the driver.
    #[inline]
    pub(crate) fn read<R>(&self, call: impl FnOnce(&Core<Ticket>) -> R) -> R {
        call(&self.lock().core)
    }

    /// Calls into the core, and wakes the driver if that created work.
    #[inline]
    pub(crate) fn with<R>(&self, call: impl FnOnce(&mut Core<Ticket>, Time) -> R) -> R {
        let mut state = self.lock();
        let now = self.clock.now();
        state.read_at = now;
        let result = call(&mut state.core, now);
        self.copy_from(&state.core);
        self.wake_if_due(state);
        result
    }

    /// Like [`with`](Self::with), for a call that sends a message, which must not overtake a batch.
    #[inline]
    pub(crate) fn send<R>(&self, call: impl FnOnce(&mut Core<Ticket>, Time) -> R) -> R {
        self.send_batch();
        self.with(call)
    }

    /// Like [`send`](Self::send), for a caller that has just read the clock.
    #[inline]
    pub(crate) fn send_at<R>(
        &self,
        now: Time,
        call: impl FnOnce(&mut Core<Ticket>, Time) -> R,
    ) -> R {
        self.send_batch();
        let mut state = self.lock();
        // Another thread may have read it since.
        let now = now.max(state.read_at);
        state.read_at = now;
        let result = call(&mut state.core, now);
        self.copy_from(&state.core);
        self.wake_if_due(state);
        result
    }

    /// Like [`send`](Self::send), for a tick. It has no deadline, so the ticks that wait for the
    /// same turn of the driver share one reading of the clock.
    #[inline]
    pub(crate) fn send_tick<R>(&self, call: impl FnOnce(&mut Core<Ticket>, Time) -> R) -> R {
        self.send_batch();
        let mut state = self.lock();
        if state.waker.is_some() {
            state.read_at = self.clock.now();
        }
        let now = state.read_at;
        let result = call(&mut state.core, now);
        self.wake_if_due(state);
        result
    }

    /// Updates the copies after a change of the core.
    #[inline]
    pub(crate) fn copy_from(&self, core: &Core<Ticket>) {
        self.holds_replies.store(core.holds_replies(), Ordering::Relaxed);
        // The revision also changes with the policy.
        let revision = core.peers().revision();
        if revision != self.peers_revision.load(Ordering::Relaxed) {
            self.is_restricted.store(core.own_rights().is_restricted(), Ordering::Relaxed);
            self.peers_revision.store(revision, Ordering::Release);
            self.peers_changed.notify_waiters();
            self.moved();
        }
    }

    #[inline]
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
        if !self.receiver.is_terminated()
            && matches!(self.receiver.try_recv(), Err(oneshot::error::TryRecvError::Empty))
        {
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
