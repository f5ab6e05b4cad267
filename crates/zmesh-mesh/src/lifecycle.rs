//! Shell: The lifecycle of a node: the runtime of its tasks, its phase, and the handles that take
//! part in a [drain](Mesh::drain).
//!
//! A handle that holds work registers a [`Participant`]. A drain runs the [`Stage`]s in order, and
//! starts each one when all participants have completed the previous one. Short-lived items are too
//! numerous for that, and are only counted.
//!
//! Invariant: the phase only advances, and it reaches `Stopped` even if the runtime ends first.

pub mod pending_count;

use std::any::Any;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime;
use tokio::task::JoinHandle;
use zmesh_base::future::boxed;
use zmesh_base::{NodeId, SmallMap, internals, watch};

use self::pending_count::{Counted, Tally};
use crate::mesh::Mesh;

tokio::task_local! {
    /// Set within [`Mesh::internal`].
    static INTERNAL: ();
}

/// A part of a node that holds work which a shutdown must not lose.
pub trait Participant: Send + Sync + 'static {
    /// Does this participant's share of `stage`; the drain waits for the returned future.
    ///
    /// The node is still linked. A stage may run more than once, and the future is dropped if the
    /// drain times out or the node stops.
    fn drain(self: Arc<Self>, stage: Stage) -> Draining;

    /// How many items of `stage` a stop would interrupt now, other than those that the node
    /// counts. They are added to the result of the drain.
    fn unfinished(&self, _stage: Stage) -> usize {
        0
    }

    /// Queues the messages of which it has notified the node with `begin_batch`. Any thread that
    /// sends a message may call this.
    fn send_batch(&self) {}

    /// Called when messages from `nodes` may have been lost, although no link has ended here.
    fn interrupted(&self, _nodes: &[NodeId]) {}

    /// Called when this node listens, and has lost its last link or route to `node`.
    fn lost(&self, _node: &NodeId, _was_silent: bool) {}

    /// Waits at most `limit` for the peers to confirm what was sent, because `node` is about to
    /// stop. `None` if there is nothing to confirm.
    fn settle(self: Arc<Self>, _node: Mesh, _limit: Duration) -> Option<Draining> {
        None
    }

    /// The system ticks to send just before the node's goodbye. Called when the node
    /// stops; its last handle may already be gone. Dropping a [`Mesh`] can call
    /// this, so never drop one while holding a lock that this takes.
    fn last_ticks(&self) -> Vec<LastTick> {
        Vec::new()
    }
}

/// The work of one participant in one stage.
pub type Draining = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The recipient, system subject and payload of a tick that precedes the goodbye.
pub type LastTick = (NodeId, &'static str, Bytes);

/// The runtimes of the replicas that do not run on their node's, by name.
pub(crate) type ReplicaRuntimes = Mutex<SmallMap<&'static str, runtime::Handle>>;

/// The stages of a drain, in order. [`Mesh::finish`] runs only `Intake` and `Output`, and waits for
/// handlers between them.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Stage {
    /// Stop attracting work, and receive what is already in transit.
    Intake,
    /// Wait until the application has processed what it received.
    Work,
    /// Complete the pending writes, appends and publications.
    Output,
    /// Give up locks, elections and consumer group memberships.
    Claims,
}

/// How far a shutdown has come. Each phase also refuses what the earlier ones refuse.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Phase {
    /// The node accepts new work.
    Running,
    /// Peers choose other nodes.
    Draining,
    /// Consumers fetch nothing, and none can join.
    Leaving,
    /// No lock can be acquired.
    Releasing,
    /// Writes are refused.
    Closing,
    /// The node has stopped.
    Stopped,
}

/// The items that a node counts until they are finished.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Item {
    /// A record that the application has received, until the consumer group has its verdict.
    Delivery,
    /// A lock that the application holds or waits for.
    Guard,
    /// A lock or a consumer that was given up, until the cluster knows.
    Release,
    /// A write or an append, until its outcome is known.
    Write,
}

/// The lifecycle state of one node.
pub(crate) struct Lifecycle {
    pub(crate) runtime: runtime::Handle,
    pub(crate) replica_runtimes: ReplicaRuntimes,
    phase: watch::Sender<Phase>,
    /// A copy of `phase` that can be read without a lock.
    phase_number: AtomicU8,
    participants: Mutex<Vec<Weak<dyn Participant>>>,
    /// One tally for each [`Item`].
    tallies: [Arc<Tally>; 4],
}

impl Lifecycle {
    pub(crate) fn new(runtime: runtime::Handle) -> Self {
        Self {
            runtime,
            replica_runtimes: Mutex::default(),
            phase: watch::Sender::new(Phase::Running),
            phase_number: AtomicU8::new(Phase::Running as u8),
            participants: Mutex::default(),
            tallies: Default::default(),
        }
    }

    /// Enters `next`, unless the node has already reached it.
    pub(crate) fn advance(&self, next: Phase) {
        if self.phase_number.fetch_max(next as u8, Ordering::SeqCst) < next as u8 {
            self.phase.send_modify(|phase| *phase = next.max(*phase));
        }
    }

    pub(crate) fn tally(&self, item: Item) -> &Arc<Tally> {
        &self.tallies[item as usize]
    }

    /// The participants that still exist, in the order of their registration.
    pub(crate) fn participants(&self) -> Vec<Arc<dyn Participant>> {
        self.participants.lock().iter().filter_map(Weak::upgrade).collect()
    }

    fn reached(&self, wanted: Phase) -> impl Future<Output = ()> + Send + use<> {
        let mut phase = self.phase.subscribe();
        // An error means that the node no longer exists.
        async move { drop(phase.wait_for(|phase| *phase >= wanted).await) }
    }
}

/// The text of a panic that a task or a handler has caught.
pub fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let formatted = || panic.downcast_ref::<String>().map(String::as_str);
    panic.downcast_ref::<&str>().copied().or_else(formatted).unwrap_or("no message")
}

/// A write that a drain waits for.
#[derive(Debug, Default)]
pub struct PendingWrite {
    _counted: Option<Counted>,
}

#[internals]
impl Mesh {
    /// Starts a background task of the node or of one of its handles, as [internal](Self::internal)
    /// work. It is cancelled when the node stops, and then returns `None`.
    ///
    /// A task that holds a [weak](Self::weak) handle does not keep the node running. Its subtasks
    /// belong in a `JoinSet`, so that they end with it.
    #[internal]
    pub(crate) fn spawn_task<F>(&self, future: F) -> JoinHandle<Option<F::Output>>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.spawn(self.internal(boxed(future)))
    }

    /// Runs `future` on the runtime that started the node, whichever thread or runtime calls this.
    /// A stop does not end the task: select on [`stopped`](Self::stopped) for that.
    #[internal]
    pub(crate) fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.runtime().spawn(future)
    }

    /// The runtime that started the node, for `JoinSet::spawn_on`.
    #[internal]
    pub(crate) fn runtime(&self) -> &runtime::Handle {
        &self.handle.shared.lifecycle.runtime
    }

    /// Waits until the node is stopped, its last handle is dropped or its runtime ends. The future
    /// does not keep the node running, and works on any runtime.
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    pub fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        self.handle.shared.lifecycle.reached(Phase::Stopped)
    }

    /// Waits until a [drain](Self::drain) has begun or the node has [stopped](Self::stopped). The
    /// future does not keep the node running, and works on any runtime.
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    pub fn draining(&self) -> impl Future<Output = ()> + Send + use<> {
        self.handle.shared.lifecycle.reached(Phase::Draining)
    }

    /// Whether a [drain](Self::drain) has begun or the node has stopped.
    pub fn is_draining(&self) -> bool {
        self.has_reached(Phase::Draining)
    }

    #[internal]
    pub(crate) fn has_reached(&self, phase: Phase) -> bool {
        self.handle.shared.lifecycle.phase_number.load(Ordering::SeqCst) >= phase as u8
    }

    /// Runs `future`, or drops it and returns `None` when the node reaches `phase`.
    #[internal]
    pub(crate) fn until<F: Future>(
        &self,
        phase: Phase,
        future: F,
    ) -> impl Future<Output = Option<F::Output>> + use<F> {
        // Boxed, because an async block would store the future twice.
        let reached = self.handle.shared.lifecycle.reached(phase);
        let future = Box::pin(future);
        async move {
            tokio::select! {
                biased;
                () = reached => None,
                output = future => Some(output),
            }
        }
    }

    /// Runs a handle's own work until the node stops. A drain neither counts nor refuses its
    /// writes, because the handle accounts for that work itself.
    #[internal]
    pub(crate) fn internal<F: Future>(
        &self,
        future: F,
    ) -> impl Future<Output = Option<F::Output>> + use<F> {
        INTERNAL.scope((), self.until(Phase::Stopped, future))
    }

    /// Counts one item as unfinished until the result is dropped.
    #[internal]
    pub(crate) fn hold(&self, item: Item) -> Counted {
        self.handle.shared.lifecycle.tally(item).hold()
    }

    /// Admits a write, which is pending until the result is dropped. Returns `None` if the node
    /// accepts no more writes.
    #[internal]
    pub(crate) fn admit_write(&self) -> Option<PendingWrite> {
        if INTERNAL.try_with(|()| ()).is_ok() {
            return Some(PendingWrite { _counted: None });
        }
        // Count first: a drain then either waits for this write or is seen here.
        let counted = self.hold(Item::Write);
        (!self.has_reached(Phase::Closing)).then_some(PendingWrite { _counted: Some(counted) })
    }

    /// Includes `participant` in every drain until it is dropped. It misses the stages that have
    /// already begun, so check [`is_draining`](Self::is_draining) after registering.
    #[internal]
    pub(crate) fn take_part<P: Participant>(&self, participant: &Arc<P>) {
        let participant: Weak<P> = Arc::downgrade(participant);
        let mut all = self.handle.shared.lifecycle.participants.lock();
        // Removing the dropped ones only before the list grows keeps the amortized cost constant.
        if all.len() == all.capacity() {
            all.retain(|participant| participant.strong_count() > 0);
            let alive = all.len();
            all.reserve(alive);
        }
        all.push(participant);
    }
}

/// Runs `future`, and returns the message of its panic if it has one.
///
/// # Errors
///
/// The future has panicked.
pub async fn catch_panic<F: Future>(future: F) -> Result<F::Output, String> {
    let mut future = pin!(future);
    // The caller discards all that the future has borrowed mutably, so nothing sees a broken state.
    poll_fn(|cx| match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(cx))) {
        Ok(poll) => poll.map(Ok),
        Err(panic) => Poll::Ready(Err(panic_message(panic.as_ref()).to_owned())),
    })
    .await
}
