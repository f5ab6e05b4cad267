//! The poll loop of the socket transports: a round-robin queue of the sockets that may have work.
//!
//! A *key* identifies a socket or a timer. Invariant: a key that may have work is queued or has its
//! waker registered.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};

use super::Event;
use super::wakers::{KeyWaker, Woken};

/// Steps that one key may take before the next key is served.
const BURST: u32 = 32;
/// Steps without an event after which the loop yields to the runtime.
const STEPS_MAX: u32 = 1_024;

/// The keys that may have work. The transport ensures that no key is queued twice.
pub(super) struct RunQueue<K> {
    pub(super) keys: VecDeque<K>,
    woken: Arc<Woken<K>>,
    /// Reusable buffer for the woken keys.
    collected: Vec<K>,
    burst_left: u32,
}

impl<K: Copy> RunQueue<K> {
    pub(super) fn new() -> Self {
        Self {
            keys: VecDeque::new(),
            woken: Woken::new(),
            collected: Vec::new(),
            burst_left: BURST,
        }
    }

    /// A waker that causes [`Polled::wake`] to be called with `key`.
    pub(super) fn waker(&self, key: K) -> Arc<KeyWaker<K>> {
        self.woken.waker(key)
    }
}

/// The outcome of serving a key once.
pub(super) enum Step {
    /// Progress was made, and there may be more work.
    Again,
    /// The key is closed, and this is its last event.
    #[cfg_attr(not(feature = "libzmq"), expect(dead_code, reason = "only libzmq closes keys"))]
    Closed(Event),
    /// This event has to be reported, and there may be more.
    Event(Event),
    /// There is nothing to do until the waker is woken.
    Idle,
}

/// A transport whose sockets are served by [`poll`].
pub(super) trait Polled {
    /// Names a socket or a timer.
    type Key: Copy;

    fn run_queue(&mut self) -> &mut RunQueue<Self::Key>;

    /// Queues a key whose waker was woken, unless it is already queued.
    fn wake(&mut self, key: Self::Key);

    /// Called before each step.
    fn prepare(&mut self) {}

    /// Serves a key once.
    fn step(&mut self, key: Self::Key) -> Step;

    /// Called when a key has left the queue.
    fn dequeued(&mut self, key: Self::Key);
}

/// Serves the queued keys until one has an event, or none has work.
pub(super) fn poll(transport: &mut impl Polled, cx: &mut Context<'_>) -> Poll<Event> {
    for _ in 0..STEPS_MAX {
        transport.prepare();
        if transport.run_queue().keys.is_empty() {
            collect(transport);
        }
        let queue = transport.run_queue();
        let Some(&key) = queue.keys.front() else {
            if queue.woken.park(cx.waker()) {
                return Poll::Pending;
            }
            continue;
        };
        let step = transport.step(key);
        let queue = transport.run_queue();
        if matches!(step, Step::Closed(_) | Step::Idle) {
            queue.keys.pop_front();
            queue.burst_left = BURST;
            transport.dequeued(key);
        } else {
            queue.burst_left -= 1;
            if queue.burst_left == 0 {
                queue.burst_left = BURST;
                queue.keys.rotate_left(1);
                collect(transport);
            }
        }
        if let Step::Closed(event) | Step::Event(event) = step {
            return Poll::Ready(event);
        }
    }
    cx.waker().wake_by_ref();
    Poll::Pending
}

/// Queues all woken keys.
fn collect(transport: &mut impl Polled) {
    let queue = transport.run_queue();
    let mut collected = std::mem::take(&mut queue.collected);
    queue.woken.collect(&mut collected);
    collected.drain(..).for_each(|key| transport.wake(key));
    transport.run_queue().collected = collected;
}
