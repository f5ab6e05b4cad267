//! The messages that wait for the handlers of a node, and their limits.
//!
//! A queue lets some messages be handled at once; the others wait, and their senders take turns. The limits for
//! one sender, and for everything together, are those of the messages that wait to be sent: a slow handler must
//! not cost more memory than a slow peer.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::id::NodeId;
use crate::link::send_queue::QueueLimits;
use crate::protocol::envelope::Subject;
use crate::time::Time;

/// How long a message may wait for handlers of another subject before that is worth a warning.
const HELD_UP_MIN: Duration = Duration::from_secs(1);
/// Ticks whose senders wait for room are few, and are taken beyond the limit.
const EXTRA_MESSAGES: usize = 1_024;

/// Payloads that a node holds for its handlers: those that wait, and those whose handler does.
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

    /// Whether there is room for one more payload. Only the calling thread adds any.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        self.bytes.load(Ordering::Relaxed) + bytes <= self.limits.total_bytes_max
    }

    /// Counts one for as long as the result lives.
    pub(crate) fn hold(&self, bytes: usize) -> Held {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        Held { all: Arc::clone(&self.bytes), bytes }
    }
}

/// The payload of one message.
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

/// Which messages stay when more wait for a handler than may.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum Keep {
    /// Those that came first; further ones are refused.
    #[default]
    Oldest,
    /// Those that came last.
    Newest,
    /// The last one of each subject, however many may wait: a newer message takes the place of one that waits.
    LatestOfSubject,
}

/// What a queue may hold.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Messages that are handled at the same time.
    pub(crate) running_max: usize,
    /// Messages of one sender that wait.
    pub(crate) messages_max: usize,
    /// Their bytes.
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
    senders: BTreeMap<NodeId, Sender<J>>,
    /// Whose message is next.
    turns: VecDeque<NodeId>,
    is_watched: bool,
}

/// What waits of one sender. It is forgotten when nothing does.
struct Sender<J> {
    waiting: VecDeque<Waiting<J>>,
    bytes: usize,
    /// How many have left `waiting` at the front.
    gone: u64,
    /// For [`Keep::LatestOfSubject`]: the number of the message of each subject, counted with `gone`.
    latest: HashMap<Subject, u64>,
}

/// A message that waits.
pub(crate) struct Waiting<J> {
    pub(crate) job: J,
    pub(crate) subject: Subject,
    /// Bytes of its payload.
    pub(crate) bytes: usize,
    pub(crate) since: Time,
    /// Its sender waits for room and sends no more until then.
    pub(crate) is_paced: bool,
}

/// What became of a message that had to wait.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum Pushed<J> {
    /// A place has become free since it asked for one, and it has that place.
    Entered(J),
    /// It waits.
    Kept,
    /// It waits in the place of an older one of its subject.
    Replaced(J),
    /// These found no place: itself, or older ones.
    Dropped(Vec<J>),
}

impl<J> HandlerQueue<J> {
    pub(crate) fn new(limits: Limits) -> Self {
        let state = State {
            running: 0,
            last_started: Subject::default(),
            senders: BTreeMap::new(),
            turns: VecDeque::new(),
            is_watched: false,
        };
        Self { limits, state: Mutex::new(state) }
    }

    /// Takes a place among the messages that are handled, if there is one; otherwise the message has to wait.
    pub(crate) fn enter(&self) -> bool {
        let mut state = self.state.lock();
        let enters = state.running < self.limits.running_max;
        state.running += usize::from(enters);
        enters
    }

    /// Gives the place back. Nothing may wait.
    pub(crate) fn leave(&self) {
        self.state.lock().running -= 1;
    }

    /// The message that entered is not handled at once.
    pub(crate) fn continues(&self, subject: Subject) {
        self.state.lock().last_started = subject;
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.state.lock().running > 0
    }

    /// Lets a message wait that has found no place. Another thread may have left one since, and nobody would come
    /// back for what waits then.
    pub(crate) fn push(&self, sender: &NodeId, message: Waiting<J>) -> Pushed<J> {
        let mut state = self.state.lock();
        if state.running < self.limits.running_max {
            state.running += 1;
            return Pushed::Entered(message.job);
        }
        let State { senders, turns, .. } = &mut *state;
        if !senders.contains_key(sender) {
            senders.insert(sender.clone(), Sender::new());
            turns.push_back(sender.clone());
        }
        let Some(of_sender) = senders.get_mut(sender) else { return Pushed::Kept };
        let pushed = of_sender.push(message, self.limits);
        if of_sender.waiting.is_empty() {
            senders.remove(sender);
            turns.retain(|turn| turn != sender);
        }
        pushed
    }

    /// Takes the next message into the place of one that is done; without one the place is free.
    pub(crate) fn pop(&self) -> Option<J> {
        let mut state = self.state.lock();
        let next = state.turns.pop_front().and_then(|sender| {
            let of_sender = state.senders.get_mut(&sender)?;
            let next = of_sender.pop();
            match of_sender.waiting.is_empty() {
                true => drop(state.senders.remove(&sender)),
                false => state.turns.push_back(sender),
            }
            next
        });
        let Some(next) = next else {
            state.running -= 1;
            return None;
        };
        state.last_started = next.subject;
        Some(next.job)
    }

    /// Whether somebody should begin to [watch](Self::held_up) for messages that wait too long.
    pub(crate) fn wants_watch(&self, subject: &Subject) -> bool {
        let mut state = self.state.lock();
        state.last_started != *subject && !std::mem::replace(&mut state.is_watched, true)
    }

    /// The subject of a message that has waited for a second, and that of what is handled meanwhile.
    pub(crate) fn held_up(&self, now: Time) -> Option<(Subject, Subject)> {
        let state = self.state.lock();
        let mut waiting = state.senders.values().flat_map(|sender| &sender.waiting);
        let is_held_up = |message: &&Waiting<J>| {
            message.subject != state.last_started && message.since + HELD_UP_MIN <= now
        };
        Some((waiting.find(is_held_up)?.subject.clone(), state.last_started.clone()))
    }

    /// Whether the watch goes on. It ends when nothing waits.
    pub(crate) fn is_watched(&self) -> bool {
        let mut state = self.state.lock();
        state.is_watched = !state.senders.is_empty();
        state.is_watched
    }
}

impl<J> Sender<J> {
    fn new() -> Self {
        Self { waiting: VecDeque::new(), bytes: 0, gone: 0, latest: HashMap::new() }
    }

    fn has_room(&self, message: &Waiting<J>, limits: Limits) -> bool {
        let extra = if message.is_paced { EXTRA_MESSAGES } else { 0 };
        self.waiting.len() < limits.messages_max.saturating_add(extra)
            && (self.bytes + message.bytes <= limits.bytes_max || message.is_paced)
    }

    fn push(&mut self, message: Waiting<J>, limits: Limits) -> Pushed<J> {
        if limits.keep == Keep::LatestOfSubject {
            let place = self.latest.get(&message.subject).map(|number| number - self.gone);
            let place = place.and_then(|place| usize::try_from(place).ok());
            if let Some(older) = place.and_then(|place| self.waiting.get_mut(place)) {
                self.bytes = self.bytes - older.bytes + message.bytes;
                return Pushed::Replaced(std::mem::replace(older, message).job);
            }
        }
        let mut dropped = Vec::new();
        while !self.has_room(&message, limits) {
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
            self.latest.insert(message.subject.clone(), self.gone + self.waiting.len() as u64);
        }
        self.bytes += message.bytes;
        self.waiting.push_back(message);
        if dropped.is_empty() { Pushed::Kept } else { Pushed::Dropped(dropped) }
    }

    fn pop(&mut self) -> Option<Waiting<J>> {
        let message = self.waiting.pop_front()?;
        self.gone += 1;
        self.latest.remove(&message.subject);
        self.bytes -= message.bytes;
        Some(message)
    }
}

#[cfg(test)]
mod tests;
