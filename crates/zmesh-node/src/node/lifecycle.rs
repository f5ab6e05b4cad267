//! Shell: The lifecycle of a node: the runtime of its tasks, its phase, and the handles that take
//! part in a [drain](super::drain).
//!
//! A handle that holds work registers a [`Participant`]. A drain runs the [`Stage`]s in order, and
//! starts each one when all participants have completed the previous one.
//!
//! Invariant: the phase only advances, and it reaches `Stopped` even if the runtime ends first.

use std::pin::Pin;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::Node;
use crate::id::NodeId;

/// A part of a node that holds work which a shutdown must not lose.
pub(crate) trait Participant: Send + Sync + 'static {
    /// Does this participant's share of `stage`; the drain waits for the returned future.
    ///
    /// The node is still linked. A stage may run more than once, and the future is dropped if the
    /// drain times out or the node stops.
    fn drain(self: Arc<Self>, stage: Stage) -> Draining;

    /// How many items of `stage` a stop would interrupt now. The sum is the result of the drain.
    fn unfinished(&self, stage: Stage) -> usize;

    /// The system ticks to send just before the node's goodbye. Called once, however the node
    /// stops; its last handle or its runtime may already be gone. Dropping a [`Node`] can call
    /// this, so never drop one while holding a lock that this takes.
    fn last_ticks(&self) -> Vec<LastTick> {
        Vec::new()
    }
}

/// The work of one participant in one stage.
pub(crate) type Draining = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The recipient, system subject and payload of a tick that precedes the goodbye.
pub(crate) type LastTick = (NodeId, &'static str, Bytes);

/// The stages of a drain, in order. [`Node::finish`] runs only `Intake` and `Output`, and waits for
/// handlers between them.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Stage {
    /// Stop attracting work, and receive what is already in transit.
    Intake,
    /// Wait until the application has processed what it received.
    Work,
    /// Complete the pending writes, appends and publications.
    Output,
    /// Give up locks, elections and consumer group memberships.
    Claims,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Phase {
    Running,
    Draining,
    Stopped,
}

/// The lifecycle state of one node.
pub(crate) struct Lifecycle {
    pub(super) runtime: runtime::Handle,
    phase: watch::Sender<Phase>,
    participants: Mutex<Vec<Weak<dyn Participant>>>,
}

impl Lifecycle {
    pub(super) fn new(runtime: runtime::Handle) -> Self {
        Self { runtime, phase: watch::Sender::new(Phase::Running), participants: Mutex::default() }
    }

    /// Enters `next`; returns false if the node had already reached it.
    pub(super) fn advance(&self, next: Phase) -> bool {
        self.phase.send_if_modified(|phase| {
            let is_later = *phase < next;
            *phase = next.max(*phase);
            is_later
        })
    }

    /// The participants that still exist, in the order of their registration.
    pub(super) fn participants(&self) -> Vec<Arc<dyn Participant>> {
        self.participants.lock().iter().filter_map(Weak::upgrade).collect()
    }

    fn reached(&self, wanted: Phase) -> impl Future<Output = ()> + Send + use<> {
        let mut phase = self.phase.subscribe();
        // An error means that the node no longer exists.
        async move { drop(phase.wait_for(|phase| *phase >= wanted).await) }
    }
}

impl Node {
    /// Runs `future` on the runtime that started the node, whichever thread or runtime calls this.
    /// A stop does not end the task: select on [`stopped`](Self::stopped) for that.
    #[doc(hidden)]
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.runtime().spawn(future)
    }

    /// The runtime that started the node, for `JoinSet::spawn_on`.
    #[doc(hidden)]
    pub fn runtime(&self) -> &runtime::Handle {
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
        *self.handle.shared.lifecycle.phase.borrow() >= Phase::Draining
    }

    /// Includes `participant` in every drain until it is dropped. It misses the stages that have
    /// already begun, so check [`is_draining`](Self::is_draining) after registering.
    pub(crate) fn take_part<P: Participant>(&self, participant: &Arc<P>) {
        let participant: Weak<P> = Arc::downgrade(participant);
        let mut all = self.handle.shared.lifecycle.participants.lock();
        // Removing the dropped ones only before the list grows keeps the amortized cost constant.
        if all.len() == all.capacity() {
            all.retain(|it| it.strong_count() > 0);
            let alive = all.len();
            all.reserve(alive);
        }
        all.push(participant);
    }
}
