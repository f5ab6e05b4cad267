//! The message queue of one subscription, with reordering, loss detection and overflow policies.
//!
//! Each publisher counts the messages that it sends and drops, and includes both counts in each
//! message. So a subscriber knows exactly how many are missing, and where. Two nodes may have two
//! connections, so messages can be reordered when one of them joins: early messages wait briefly
//! for their predecessors.
//!
//! Pure: time enters as `now`.
//!
//! Invariant: messages of one publisher are delivered in the order in which it sent them, each
//! once.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::allowance::Allowance;
use super::message::{Loss, Message};
use super::wire::{Counts, Progress};
use crate::id::{Incarnation, NodeId};
use crate::time::Time;

/// How long an out-of-order message waits for its predecessors.
const REORDER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of out-of-order messages per publisher. If more arrive, the missing predecessors
/// are considered lost.
const EARLY_MAX: usize = 1_024;
/// The approximate memory overhead of a message, excluding subject and payload.
const MESSAGE_BYTES: usize = 128;
/// The maximum memory overhead of a message, including the longest subject and the largest headers.
const OVERHEAD_BYTES_MAX: usize = 9 << 10;

/// What happens when a subscriber does not keep up with the publishers.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum OnSlow {
    /// Each publisher waits at most this long for capacity, and then drops the message. After such
    /// a timeout, the publisher does not wait again until the subscriber has consumed a message.
    /// The queue limits apply per publisher.
    Block(Duration),
    /// The oldest messages are dropped.
    DropOldest,
    /// The subscription ends with [`Loss::TooSlow`].
    Fail,
    /// Only the latest message of each subject is queued. It takes the position of the message that
    /// it replaces. If there are too many subjects, the oldest messages are dropped.
    KeepLatest,
}

/// The queued messages and losses of one subscription.
#[derive(Debug)]
pub(super) struct Inbox {
    pub(super) on_slow: OnSlow,
    pub(super) messages_max: usize,
    pub(super) bytes_max: usize,
    pub(super) allowance: Allowance,
    waiting: VecDeque<Item>,
    bytes: usize,
    /// The sequence number of the first queued item; items are numbered consecutively.
    first: u64,
    /// For [`OnSlow::KeepLatest`]: the sequence number of each subject's queued message.
    latest: BTreeMap<Box<str>, u64>,
    /// Losses that precede the first queued item, by publisher.
    missing: BTreeMap<NodeId, u64>,
    sources: BTreeMap<Incarnation, Source>,
    /// Publishers that may need a progress report.
    changed: BTreeMap<NodeId, Incarnation>,
    ended: Option<usize>,
    /// Whether the terminal error was returned.
    end_reported: bool,
}

#[derive(Debug)]
enum Item {
    Message(Incarnation, Message),
    Missing(NodeId, u64),
}

/// The state of one publisher.
#[derive(Debug)]
struct Source {
    node: NodeId,
    /// All messages up to these counts have arrived or are considered lost.
    counts: Counts,
    /// The latest counts that the publisher reported.
    announced: Counts,
    early: BTreeMap<u64, Early>,
    early_bytes: usize,
    /// When the current gap in the sequence was detected. The missing messages may still arrive.
    incomplete: Option<Time>,
    /// The number of this publisher's messages in the inbox.
    waiting: u64,
    lost: u64,
    reported: Progress,
}

/// An out-of-order message, whose predecessors are missing.
#[derive(Debug)]
struct Early {
    since: Time,
    /// How many messages the publisher had dropped when it sent this message.
    dropped: u64,
    message: Message,
}

impl Inbox {
    pub(super) fn new(on_slow: OnSlow, messages_max: usize, bytes_max: usize) -> Self {
        Self {
            on_slow,
            messages_max,
            bytes_max,
            allowance: Allowance::default(),
            waiting: VecDeque::new(),
            bytes: 0,
            first: 0,
            latest: BTreeMap::new(),
            missing: BTreeMap::new(),
            sources: BTreeMap::new(),
            changed: BTreeMap::new(),
            ended: None,
            end_reported: false,
        }
    }

    /// Adds a received message. `node` and `incarnation` identify the sender that maintains
    /// `counts`, which may be a relay rather than the original publisher.
    pub(super) fn receive(
        &mut self,
        now: Time,
        node: &NodeId,
        incarnation: Incarnation,
        counts: Counts,
        message: Message,
    ) {
        if self.ended.is_some() {
            return;
        }
        let source = self.source(incarnation, node);
        // Ignore a message that was already declared lost: its successors may have been read.
        if counts.sent <= source.counts.sent {
            return;
        }
        let is_next = counts == Counts { sent: source.counts.sent + 1, ..source.counts };
        if is_next && source.announced == source.counts {
            (source.counts, source.announced) = (counts, counts);
            return self.push(incarnation, message);
        }
        source.announce(counts);
        source.early_bytes += size(&message);
        let early = Early { since: now, dropped: counts.dropped, message };
        if let Some(twice) = source.early.insert(counts.sent, early) {
            source.early_bytes -= size(&twice.message);
        }
        self.advance(now, incarnation);
    }

    /// Records a publisher's counts, which show how many messages to expect.
    pub(super) fn record_counts(
        &mut self,
        now: Time,
        incarnation: Incarnation,
        node: &NodeId,
        counts: Counts,
    ) {
        if self.ended.is_none() {
            self.source(incarnation, node).announce(counts);
            self.advance(now, incarnation);
        }
    }

    /// Declares messages lost that have not arrived in time.
    pub(super) fn handle_timeout(&mut self, now: Time) {
        let is_due = |source: &Source| source.due().is_some_and(|due| due <= now);
        while let Some((incarnation, _)) = self.sources.iter().find(|(_, source)| is_due(source)) {
            let incarnation = *incarnation;
            self.skip(incarnation);
            self.advance(now, incarnation);
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.sources.values().filter_map(Source::due).min()
    }

    /// The next message or loss.
    pub(super) fn take(&mut self) -> Option<Result<Message, Loss>> {
        if let Some(waiting) = self.ended {
            let is_first = !std::mem::replace(&mut self.end_reported, true);
            return is_first.then_some(Err(Loss::TooSlow { waiting }));
        }
        if let Some((from, count)) = self.missing.pop_first() {
            return Some(Err(Loss::Missed { from, count }));
        }
        match self.pop(false)? {
            Item::Message(_, message) => Some(Ok(message)),
            Item::Missing(from, count) => Some(Err(Loss::Missed { from, count })),
        }
    }

    /// Whether the subscription has ended.
    pub(super) fn has_ended(&self) -> bool {
        self.end_reported
    }

    /// A publisher's counts up to which every message has been queued or declared lost.
    pub(super) fn counts(&self, incarnation: Incarnation) -> Counts {
        self.sources.get(&incarnation).map_or_else(Counts::default, |source| source.counts)
    }

    pub(super) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Takes the publishers whose progress has changed since the last call.
    pub(super) fn take_changed(&mut self) -> BTreeMap<NodeId, Incarnation> {
        std::mem::take(&mut self.changed)
    }

    /// The progress in consuming a publisher's messages.
    pub(super) fn progress(&self, incarnation: Incarnation) -> Option<Progress> {
        self.sources.get(&incarnation).map(Source::progress)
    }

    /// Whether a publisher may be waiting for the next report.
    pub(super) fn is_urgent(&self, incarnation: Incarnation) -> bool {
        let Some(source) = self.sources.get(&incarnation) else { return false };
        let taken = source.progress().taken - source.reported.taken;
        matches!(self.on_slow, OnSlow::Block(_)) && taken >= (self.messages_max as u64).div_ceil(2)
    }

    /// Records that `progress` was reported to a publisher.
    pub(super) fn reported(&mut self, incarnation: Incarnation, progress: Progress) {
        if let Some(source) = self.sources.get_mut(&incarnation) {
            source.reported = progress;
        }
    }

    /// Forgets a publisher that will not come back.
    pub(super) fn forget(&mut self, incarnation: Incarnation) {
        self.sources.remove(&incarnation);
    }

    /// When a publisher's missing messages are declared lost.
    pub(super) fn due(&self, incarnation: Incarnation) -> Option<Time> {
        self.sources.get(&incarnation)?.due()
    }

    fn source(&mut self, incarnation: Incarnation, node: &NodeId) -> &mut Source {
        self.sources.entry(incarnation).or_insert_with(|| Source {
            node: node.clone(),
            counts: Counts::default(),
            announced: Counts::default(),
            early: BTreeMap::new(),
            early_bytes: 0,
            incomplete: None,
            waiting: 0,
            lost: 0,
            reported: Progress::default(),
        })
    }

    /// Moves a publisher's messages that are now in order into the queue.
    fn advance(&mut self, now: Time, incarnation: Incarnation) {
        loop {
            let bytes_max = self.bytes_max;
            let Some(source) = self.sources.get_mut(&incarnation) else { return };
            let next = source.counts.sent + 1;
            let Some(Early { dropped, message, .. }) = source.early.remove(&next) else {
                if source.early.len() > EARLY_MAX || source.early_bytes > bytes_max {
                    self.skip(incarnation);
                    continue;
                }
                if source.counts.sent < source.announced.sent {
                    let since = source.early.values().next().map(|early| early.since);
                    source.incomplete = since.or(source.incomplete).or(Some(now));
                    return;
                }
                let dropped = source.announced.dropped;
                return self.note_dropped(incarnation, dropped);
            };
            source.counts.sent = next;
            source.early_bytes -= size(&message);
            source.incomplete = None;
            self.note_dropped(incarnation, dropped);
            self.push(incarnation, message);
        }
    }

    /// Declares a publisher's next messages lost, up to the first that has arrived.
    fn skip(&mut self, incarnation: Incarnation) {
        let Some(source) = self.sources.get_mut(&incarnation) else { return };
        let next = source.early.keys().next().map_or(source.announced.sent, |next| next - 1);
        let lost = next.saturating_sub(source.counts.sent);
        source.counts.sent = next;
        source.lost += lost;
        source.incomplete = None;
        let node = source.node.clone();
        self.changed.insert(node.clone(), incarnation);
        self.push_missing(node, lost);
    }

    /// Records the total number of messages that the publisher has dropped.
    fn note_dropped(&mut self, incarnation: Incarnation, dropped: u64) {
        let Some(source) = self.sources.get_mut(&incarnation) else { return };
        let missing = dropped.saturating_sub(source.counts.dropped);
        source.counts.dropped += missing;
        let node = source.node.clone();
        self.push_missing(node, missing);
    }

    fn push_missing(&mut self, node: NodeId, count: u64) {
        match self.waiting.back_mut() {
            _ if count == 0 => {}
            Some(Item::Missing(last, before)) if *last == node => *before += count,
            None => *self.missing.entry(node).or_default() += count,
            Some(Item::Message(..) | Item::Missing(..)) => {
                self.waiting.push_back(Item::Missing(node, count));
            }
        }
    }

    fn push(&mut self, incarnation: Incarnation, mut message: Message) {
        if self.on_slow == OnSlow::KeepLatest {
            let end = self.first + self.waiting.len() as u64;
            let place = self.latest.get(message.subject()).copied();
            let place = place.and_then(|number| usize::try_from(number - self.first).ok());
            if let Some(Item::Message(before, old)) = place.and_then(|at| self.waiting.get_mut(at))
            {
                message.replaced = old.replaced + 1;
                self.bytes = self.bytes + size(&message) - size(old);
                let before = std::mem::replace(before, incarnation);
                *old = message;
                self.left(before, true);
                self.entered(incarnation);
                return self.shrink();
            }
            self.latest.insert(message.subject().into(), end);
        }
        self.bytes += size(&message);
        self.waiting.push_back(Item::Message(incarnation, message));
        self.entered(incarnation);
        self.shrink();
    }

    /// Evicts items until the queue is within its limits. One message is always allowed, however
    /// large.
    fn shrink(&mut self) {
        while self.is_over() || self.exceeds_budget() {
            if self.on_slow == OnSlow::Fail {
                self.ended = Some(self.waiting.len());
                self.waiting.clear();
                self.allowance = Allowance::default();
                self.sources.clear();
                return;
            }
            let (node, count) = match self.pop(true) {
                Some(Item::Message(_, message)) => (message.from, 1 + message.replaced),
                Some(Item::Missing(node, count)) => (node, count),
                None => return,
            };
            *self.missing.entry(node).or_default() += count;
        }
    }

    fn is_over(&self) -> bool {
        let (mut publishers, mut items_max, mut bytes_max) = (1, self.messages_max, self.bytes_max);
        if let OnSlow::Block(_) = self.on_slow {
            // Each publisher enforces the limits independently, and counts only payloads.
            publishers = self.sources.len().max(1);
            bytes_max = bytes_max.saturating_add(items_max.saturating_mul(OVERHEAD_BYTES_MAX));
            // Each message may be preceded by a loss.
            items_max = items_max.saturating_mul(2);
        }
        self.waiting.len() > items_max.saturating_mul(publishers)
            || self.bytes > bytes_max.saturating_mul(publishers) && self.waiting.len() > publishers
    }

    /// Whether the queue needs more memory than the node's budget has. Publishers that wait know
    /// only the queue's own limits, so their messages are kept regardless.
    fn exceeds_budget(&mut self) -> bool {
        !self.allowance.cover(self.bytes)
            && self.waiting.len() > 1
            && !matches!(self.on_slow, OnSlow::Block(_))
    }

    fn pop(&mut self, is_lost: bool) -> Option<Item> {
        let item = self.waiting.pop_front()?;
        self.first += 1;
        if let Item::Message(incarnation, message) = &item {
            self.bytes -= size(message);
            self.allowance.cover(self.bytes);
            if self.on_slow == OnSlow::KeepLatest {
                self.latest.remove(message.subject());
            }
            self.left(*incarnation, is_lost);
        }
        Some(item)
    }

    fn entered(&mut self, incarnation: Incarnation) {
        if let Some(source) = self.sources.get_mut(&incarnation) {
            source.waiting += 1;
        }
    }

    fn left(&mut self, incarnation: Incarnation, is_lost: bool) {
        let Some(source) = self.sources.get_mut(&incarnation) else { return };
        source.waiting -= 1;
        source.lost += u64::from(is_lost);
        // A non-blocking subscription reports only losses. A blocking subscription also reports
        // progress: the first consumed message schedules a report, and consuming half of the queue
        // makes the report urgent.
        let taken = source.progress().taken - source.reported.taken;
        let is_reportable = taken == 1 || taken == (self.messages_max as u64).div_ceil(2);
        if is_lost || is_reportable && matches!(self.on_slow, OnSlow::Block(_)) {
            self.changed.insert(source.node.clone(), incarnation);
        }
    }
}

impl Source {
    fn announce(&mut self, counts: Counts) {
        if counts.sent >= self.announced.sent {
            let dropped = counts.dropped.max(self.announced.dropped);
            self.announced = Counts { sent: counts.sent, dropped };
        }
    }

    fn due(&self) -> Option<Time> {
        self.incomplete.map(|since| since + REORDER_TIMEOUT)
    }

    fn progress(&self) -> Progress {
        Progress { id: 0, taken: self.counts.sent - self.waiting, lost: self.lost }
    }
}

fn size(message: &Message) -> usize {
    let headers = message.headers.as_bytes();
    message.payload.len() + message.subject.as_bytes().len() + headers.len() + MESSAGE_BYTES
}

#[cfg(test)]
mod tests;
