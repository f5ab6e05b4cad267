//! Handler queues: messages that wait for a node's handlers, and their limits.
//!
//! A queue lets a limited number of messages run concurrently; the others wait, and their senders
//! are served round-robin. The per-sender and total limits are those of the send queues: a slow
//! handler must not cost more memory than a slow peer.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use zmesh_base::{NodeId, Time};
use zmesh_protocol::subject::Subject;

use crate::link::send_queue::QueueLimits;
use crate::memory::QUEUED_MESSAGE_BYTES;

/// How long a message may be blocked by a handler of another subject before a warning is logged.
const HELD_UP_MIN: Duration = Duration::from_secs(1);
/// How many flow-controlled ticks a sender may queue beyond the normal limit. That is the window of
/// one link, and of the link that replaces it.
const EXTRA_MESSAGES: usize = 2 * zmesh_base::limit::UNACKNOWLEDGED_TICKS_MAX as usize;
/// How many messages a node holds for its handlers, however small its budget is.
const HELD_MESSAGES_MIN: usize = 16_384;

/// The memory budget for payloads that are queued or held by a pending handler.
#[derive(Debug)]
pub(crate) struct Payloads {
    bytes: Arc<AtomicUsize>,
    limits: QueueLimits,
}

impl Payloads {
    pub(crate) fn new(limits: QueueLimits) -> Self {
        Self { bytes: Arc::default(), limits }
    }

    pub(crate) fn limits(&self) -> QueueLimits {
        self.limits
    }

    /// Whether another payload fits into the budget. This check does not race, because only the
    /// dispatcher adds payloads.
    pub(crate) fn has_capacity(&self, bytes: usize) -> bool {
        self.bytes.load(Ordering::Relaxed) + bytes <= self.limits.total_bytes_max
    }

    /// Whether the held messages need as much memory besides their payloads as the budget has.
    pub(crate) fn has_too_many(&self) -> bool {
        // Each held message has one reference.
        let messages = Arc::strong_count(&self.bytes);
        messages > HELD_MESSAGES_MIN.max(self.limits.total_bytes_max / QUEUED_MESSAGE_BYTES)
    }

    /// Counts a payload against the budget until the result is dropped.
    pub(crate) fn hold(&self, bytes: usize) -> Held {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Held { all: Arc::clone(&self.bytes), bytes }
    }
}

/// One payload's share of the budget.
#[derive(Debug)]
pub(crate) struct Held {
    all: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for Held {
    fn drop(&mut self) {
        self.all.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Which messages are kept when a handler's queue is full.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum Keep {
    /// Keep the oldest messages; new ones are refused.
    #[default]
    Oldest,
    /// Keep the newest messages.
    Newest,
    /// Keep only the latest message of each subject, regardless of the backlog limit: a newer
    /// message replaces a queued one.
    LatestOfSubject,
}

/// The limits of a queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Maximum number of messages handled concurrently.
    pub(crate) running_max: usize,
    /// Maximum number of queued messages per sender.
    pub(crate) messages_max: usize,
    /// Maximum number of queued bytes per sender.
    pub(crate) bytes_max: usize,
    pub(crate) keep: Keep,
}

/// Messages for one or several handlers.
pub(crate) struct HandlerQueue<J> {
    limits: Limits,
    state: Mutex<State<J>>,
}

struct State<J> {
    running: usize,
    /// The subject of the message that was started last.
    last_started: Subject,
    senders: BTreeMap<NodeId, PeerQueue<J>>,
    /// The senders in round-robin order.
    turns: VecDeque<NodeId>,
    /// The senders that get no turn, with the messages that they have put back.
    paused: BTreeMap<NodeId, Vec<J>>,
    /// Such messages of senders that were resumed. They are first.
    resumed: VecDeque<J>,
    is_watched: bool,
}

/// The queued messages of one sender. Removed when it is empty.
struct PeerQueue<J> {
    waiting: VecDeque<QueuedMessage<J>>,
    bytes: usize,
    /// The number of messages popped from `waiting`.
    popped: u64,
    /// For [`Keep::LatestOfSubject`]: the position of each subject's message. Subtract `popped` to
    /// get its index in `waiting`.
    latest: HashMap<Subject, u64>,
}

/// A queued message.
pub(crate) struct QueuedMessage<J> {
    pub(crate) job: J,
    pub(crate) subject: Subject,
    /// The size of the payload in bytes.
    pub(crate) bytes: usize,
    pub(crate) since: Time,
    /// Whether the message is flow-controlled, so that its sender waits for capacity.
    pub(crate) is_flow_controlled: bool,
}

/// The result of queueing a message.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum Pushed<J> {
    /// A slot became free in the meantime, and the message holds it.
    Entered(J),
    /// The message was queued.
    Kept,
    /// The message replaced this older one of the same subject.
    Replaced(J),
    /// These messages were dropped: the new one, or older ones.
    Dropped(Vec<J>),
}

impl<J> HandlerQueue<J> {
    pub(crate) fn new(limits: Limits) -> Self {
        let state = State {
            running: 0,
            last_started: Subject::default(),
            senders: BTreeMap::new(),
            turns: VecDeque::new(),
            paused: BTreeMap::new(),
            resumed: VecDeque::new(),
            is_watched: false,
        };
        Self { limits, state: Mutex::new(state) }
    }

    /// Acquires a slot for running a handler, if one is free; otherwise the message has to be
    /// queued.
    pub(crate) fn enter(&self) -> bool {
        let mut state = self.state.lock();
        let enters = state.running < self.limits.running_max && state.paused.is_empty();
        state.running += usize::from(enters);
        enters
    }

    /// Releases the slot. The queue must be empty.
    pub(crate) fn leave(&self) {
        self.state.lock().running -= 1;
    }

    /// Records the subject of a running message whose handler did not complete immediately.
    pub(crate) fn continues(&self, subject: Subject) {
        self.state.lock().last_started = subject;
    }

    pub(crate) fn is_busy(&self) -> bool {
        let state = self.state.lock();
        state.running > 0 || !state.paused.is_empty()
    }

    /// Whether a further message of `sender` would be refused.
    pub(crate) fn is_full(&self, sender: &NodeId, bytes: usize) -> bool {
        let state = self.state.lock();
        let is_full = |queued: &PeerQueue<J>| {
            queued.waiting.len() >= self.limits.messages_max
                || queued.bytes + bytes > self.limits.bytes_max
        };
        self.limits.keep == Keep::Oldest && state.senders.get(sender).is_some_and(is_full)
    }

    /// Queues a message that found no free slot. First checks for a free slot again: another thread
    /// may have released the last busy slot since, and nothing would then pop the message.
    pub(crate) fn push(&self, sender: &NodeId, message: QueuedMessage<J>) -> Pushed<J> {
        let mut state = self.state.lock();
        let is_paused = state.paused.contains_key(sender);
        if state.running < self.limits.running_max && !is_paused {
            state.running += 1;
            return Pushed::Entered(message.job);
        }
        let State { senders, turns, .. } = &mut *state;
        if !senders.contains_key(sender) {
            senders.insert(sender.clone(), PeerQueue::new());
            turns.extend((!is_paused).then(|| sender.clone()));
        }
        let Some(of_sender) = senders.get_mut(sender) else { return Pushed::Kept };
        let pushed = of_sender.push(message, self.limits);
        if of_sender.waiting.is_empty() {
            senders.remove(sender);
            turns.retain(|turn| turn != sender);
        }
        pushed
    }

    /// Passes a finished handler's slot to the next message, or releases it if the queue is empty.
    pub(crate) fn pop(&self) -> Option<J> {
        let mut state = self.state.lock();
        let next = state.pop();
        state.running -= usize::from(next.is_none());
        next
    }

    /// Puts back a message that holds a slot, and gives its sender no turn until it is
    /// [resumed](Self::resume). Returns false if the sender was paused already.
    pub(crate) fn pause(&self, sender: &NodeId, job: J) -> bool {
        let mut state = self.state.lock();
        state.turns.retain(|turn| turn != sender);
        let jobs = state.paused.entry(sender.clone()).or_default();
        jobs.push(job);
        jobs.len() == 1
    }

    /// Ends a pause. Returns the messages that have got the free slots.
    pub(crate) fn resume(&self, sender: &NodeId) -> Vec<J> {
        let state = &mut *self.state.lock();
        state.resumed.extend(state.paused.remove(sender).into_iter().flatten());
        state.turns.extend(state.senders.contains_key(sender).then(|| sender.clone()));
        let free = self.limits.running_max - state.running;
        let started = Vec::from_iter(std::iter::from_fn(|| state.pop()).take(free));
        state.running += started.len();
        started
    }

    /// Whether the caller should start to [watch](Self::held_up) for blocked messages.
    pub(crate) fn wants_watch(&self, subject: &Subject) -> bool {
        let mut state = self.state.lock();
        state.last_started != *subject && !std::mem::replace(&mut state.is_watched, true)
    }

    /// If a message has been blocked by another subject for a second, returns its subject and the
    /// subject of the running message.
    pub(crate) fn held_up(&self, now: Time) -> Option<(Subject, Subject)> {
        let state = self.state.lock();
        let mut waiting = state.senders.values().flat_map(|sender| &sender.waiting);
        let is_held_up = |message: &&QueuedMessage<J>| {
            message.subject != state.last_started && message.since + HELD_UP_MIN <= now
        };
        Some((waiting.find(is_held_up)?.subject.clone(), state.last_started.clone()))
    }

    /// Whether the watch should continue. It ends when the queue is empty.
    pub(crate) fn is_watched(&self) -> bool {
        let mut state = self.state.lock();
        state.is_watched = !state.senders.is_empty();
        state.is_watched
    }
}

impl<J> State<J> {
    #[inline]
    fn pop(&mut self) -> Option<J> {
        if !self.resumed.is_empty() {
            return self.resumed.pop_front();
        }
        let sender = self.turns.pop_front()?;
        let of_sender = self.senders.get_mut(&sender)?;
        let next = of_sender.pop()?;
        if of_sender.waiting.is_empty() {
            drop(self.senders.remove(&sender));
        } else {
            self.turns.push_back(sender);
        }
        self.last_started = next.subject;
        Some(next.job)
    }
}

impl<J> PeerQueue<J> {
    fn new() -> Self {
        Self { waiting: VecDeque::new(), bytes: 0, popped: 0, latest: HashMap::new() }
    }

    fn has_capacity(&self, message: &QueuedMessage<J>, limits: Limits) -> bool {
        let extra = if message.is_flow_controlled { EXTRA_MESSAGES } else { 0 };
        self.waiting.len() < limits.messages_max.saturating_add(extra)
            && (self.bytes + message.bytes <= limits.bytes_max || message.is_flow_controlled)
    }

    fn push(&mut self, message: QueuedMessage<J>, limits: Limits) -> Pushed<J> {
        if limits.keep == Keep::LatestOfSubject {
            let place = self.latest.get(&message.subject).map(|number| number - self.popped);
            let place = place.and_then(|place| usize::try_from(place).ok());
            if let Some(older) = place.and_then(|place| self.waiting.get_mut(place)) {
                self.bytes = self.bytes - older.bytes + message.bytes;
                return Pushed::Replaced(std::mem::replace(older, message).job);
            }
        }
        let mut dropped = Vec::new();
        while !self.has_capacity(&message, limits) {
            let older = match limits.keep {
                Keep::Newest => self.pop(),
                Keep::Oldest | Keep::LatestOfSubject => None,
            };
            let Some(older) = older else {
                dropped.push(message.job);
                return Pushed::Dropped(dropped);
            };
            dropped.push(older.job);
        }
        if limits.keep == Keep::LatestOfSubject {
            self.latest.insert(message.subject.clone(), self.popped + self.waiting.len() as u64);
        }
        self.bytes += message.bytes;
        self.waiting.push_back(message);
        if dropped.is_empty() { Pushed::Kept } else { Pushed::Dropped(dropped) }
    }

    fn pop(&mut self) -> Option<QueuedMessage<J>> {
        let message = self.waiting.pop_front()?;
        self.popped += 1;
        self.latest.remove(&message.subject);
        self.bytes -= message.bytes;
        Some(message)
    }
}

#[cfg(test)]
mod tests;
