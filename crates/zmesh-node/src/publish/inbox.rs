//! The messages that wait for one subscriber, and what happens when there are too many.
//!
//! Each publisher counts what it sends and what it has to drop, and both counts come with each message. So a
//! subscriber knows exactly how many are missing, and where. Two nodes may have two connections, so messages
//! can overtake each other when one of them joins: those that are early wait a moment for the others.
//!
//! Pure: time enters as `now`.
//!
//! Invariant: messages of one publisher leave in the order in which it sent them, each once.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::message::{Loss, Message};
use super::wire::{Counts, Progress};
use crate::id::{Incarnation, NodeId};
use crate::time::Time;

/// How long a message that is early waits for those before it.
const OVERTAKEN_MAX: Duration = Duration::from_secs(1);
/// Messages of one publisher that may be early. With more, those before them are taken for lost.
const EARLY_MAX: usize = 1_024;
/// What a message costs besides subject and payload, roughly.
const MESSAGE_BYTES: usize = 128;
/// The same with the longest subject and the most headers.
const BESIDE_PAYLOAD_MAX: usize = 9 << 10;

/// What happens when a subscriber does not keep up with the publishers.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum OnSlow {
    /// Publishers wait for room, each at most this long; then they drop the message. Whoever was waited for
    /// in vain is not waited for again before it has taken something. The limits hold for each publisher.
    Block(Duration),
    /// The oldest messages are dropped.
    DropOldest,
    /// The subscription ends with [`Loss::TooSlow`].
    Fail,
    /// Of each subject only the latest message waits; it has the place of the one that it replaces. If there
    /// are too many subjects, the oldest messages are dropped.
    KeepLatest,
}

/// See the [module](self).
#[derive(Debug)]
pub(super) struct Inbox {
    pub(super) on_slow: OnSlow,
    pub(super) messages_max: usize,
    pub(super) bytes_max: usize,
    waiting: VecDeque<Item>,
    bytes: usize,
    /// The number of the first that waits; each one added has the next number.
    first: u64,
    /// The numbers of messages by subject, if only the latest is kept.
    latest: BTreeMap<Box<str>, u64>,
    /// What is missing before the first that waits.
    missing: BTreeMap<NodeId, u64>,
    sources: BTreeMap<Incarnation, Source>,
    /// Publishers that may have to hear of something.
    changed: BTreeMap<NodeId, Incarnation>,
    ended: Option<usize>,
    /// The end was returned.
    told_end: bool,
}

#[derive(Debug)]
enum Item {
    Message(Incarnation, Message),
    Missing(NodeId, u64),
}

/// What is known of one publisher.
#[derive(Debug)]
struct Source {
    node: NodeId,
    /// All messages up to these counts have come or are taken for lost.
    counts: Counts,
    /// The last counts that the publisher has told.
    announced: Counts,
    early: BTreeMap<u64, Early>,
    early_bytes: usize,
    /// Since when something is missing that may still come.
    incomplete: Option<Time>,
    /// Messages in the inbox.
    waiting: u64,
    lost: u64,
    reported: Progress,
}

/// A message before which others are missing.
#[derive(Debug)]
struct Early {
    since: Time,
    /// Messages that the publisher had dropped by then.
    dropped: u64,
    message: Message,
}

impl Inbox {
    pub(super) fn new(on_slow: OnSlow, messages_max: usize, bytes_max: usize) -> Self {
        Self {
            on_slow,
            messages_max,
            bytes_max,
            waiting: VecDeque::new(),
            bytes: 0,
            first: 0,
            latest: BTreeMap::new(),
            missing: BTreeMap::new(),
            sources: BTreeMap::new(),
            changed: BTreeMap::new(),
            ended: None,
            told_end: false,
        }
    }

    /// Takes a message and its counts from a node, which may have published it for another.
    pub(super) fn receive(
        &mut self,
        now: Time,
        node: &NodeId,
        life: Incarnation,
        counts: Counts,
        message: Message,
    ) {
        if self.ended.is_some() {
            return;
        }
        let source = self.source(life, node);
        // It was taken for lost, and those after it may have been read.
        if counts.sent <= source.counts.sent {
            return;
        }
        let is_next = counts == Counts { sent: source.counts.sent + 1, ..source.counts };
        if is_next && source.announced == source.counts {
            (source.counts, source.announced) = (counts, counts);
            return self.push(life, message);
        }
        source.announce(counts);
        source.early_bytes += size(&message);
        let early = Early { since: now, dropped: counts.dropped, message };
        if let Some(twice) = source.early.insert(counts.sent, early) {
            source.early_bytes -= size(&twice.message);
        }
        self.advance(now, life);
    }

    /// Takes the counts of a publisher, which say what must have come or will come.
    pub(super) fn told(&mut self, now: Time, life: Incarnation, node: &NodeId, counts: Counts) {
        if self.ended.is_none() {
            self.source(life, node).announce(counts);
            self.advance(now, life);
        }
    }

    /// Gives up what has not come in time.
    pub(super) fn handle_timeout(&mut self, now: Time) {
        let is_due = |source: &Source| source.due().is_some_and(|due| due <= now);
        while let Some((life, _)) = self.sources.iter().find(|(_, source)| is_due(source)) {
            let life = *life;
            self.skip(life);
            self.advance(now, life);
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.sources.values().filter_map(Source::due).min()
    }

    /// The next message or loss.
    pub(super) fn take(&mut self) -> Option<Result<Message, Loss>> {
        if let Some(waiting) = self.ended {
            let is_first = !std::mem::replace(&mut self.told_end, true);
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

    /// Whether nothing will come any more.
    pub(super) fn has_ended(&self) -> bool {
        self.told_end
    }

    /// What is known of a publisher.
    pub(super) fn counts(&self, life: Incarnation) -> Counts {
        self.sources.get(&life).map_or_else(Counts::default, |source| source.counts)
    }

    pub(super) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Publishers of whose messages something has become since the last call.
    pub(super) fn take_changed(&mut self) -> BTreeMap<NodeId, Incarnation> {
        std::mem::take(&mut self.changed)
    }

    /// What has become of the messages of a publisher.
    pub(super) fn progress(&self, life: Incarnation) -> Option<Progress> {
        self.sources.get(&life).map(Source::progress)
    }

    /// Whether a publisher may be waiting for the next report.
    pub(super) fn is_urgent(&self, life: Incarnation) -> bool {
        let Some(source) = self.sources.get(&life) else { return false };
        let taken = source.progress().taken - source.reported.taken;
        matches!(self.on_slow, OnSlow::Block(_)) && taken >= (self.messages_max as u64).div_ceil(2)
    }

    /// A publisher was told.
    pub(super) fn reported(&mut self, life: Incarnation, progress: Progress) {
        if let Some(source) = self.sources.get_mut(&life) {
            source.reported = progress;
        }
    }

    /// Forgets a publisher that will not come back.
    pub(super) fn forget(&mut self, life: Incarnation) {
        self.sources.remove(&life);
    }

    /// When the missing messages of a publisher are given up.
    pub(super) fn due(&self, life: Incarnation) -> Option<Time> {
        self.sources.get(&life)?.due()
    }

    fn source(&mut self, life: Incarnation, node: &NodeId) -> &mut Source {
        self.sources.entry(life).or_insert_with(|| Source {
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

    /// Lets in what is next of a publisher.
    fn advance(&mut self, now: Time, life: Incarnation) {
        loop {
            let bytes_max = self.bytes_max;
            let Some(source) = self.sources.get_mut(&life) else { return };
            let next = source.counts.sent + 1;
            let Some(Early { dropped, message, .. }) = source.early.remove(&next) else {
                if source.early.len() > EARLY_MAX || source.early_bytes > bytes_max {
                    self.skip(life);
                    continue;
                }
                if source.counts.sent < source.announced.sent {
                    let since = source.early.values().next().map(|early| early.since);
                    source.incomplete = since.or(source.incomplete).or(Some(now));
                    return;
                }
                let dropped = source.announced.dropped;
                return self.note_dropped(life, dropped);
            };
            source.counts.sent = next;
            source.early_bytes -= size(&message);
            source.incomplete = None;
            self.note_dropped(life, dropped);
            self.push(life, message);
        }
    }

    /// Takes the next messages of a publisher for lost, up to one that is here.
    fn skip(&mut self, life: Incarnation) {
        let Some(source) = self.sources.get_mut(&life) else { return };
        let next = source.early.keys().next().map_or(source.announced.sent, |next| next - 1);
        let lost = next.saturating_sub(source.counts.sent);
        source.counts.sent = next;
        source.lost += lost;
        source.incomplete = None;
        let node = source.node.clone();
        self.changed.insert(node.clone(), life);
        self.push_missing(node, lost);
    }

    /// The publisher has dropped so many, all in all.
    fn note_dropped(&mut self, life: Incarnation, dropped: u64) {
        let Some(source) = self.sources.get_mut(&life) else { return };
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

    fn push(&mut self, life: Incarnation, mut message: Message) {
        if self.on_slow == OnSlow::KeepLatest {
            let end = self.first + self.waiting.len() as u64;
            let place = self.latest.get(message.subject()).copied();
            let place = place.and_then(|number| usize::try_from(number - self.first).ok());
            if let Some(Item::Message(before, old)) = place.and_then(|at| self.waiting.get_mut(at))
            {
                message.replaced = old.replaced + 1;
                self.bytes = self.bytes + size(&message) - size(old);
                let before = std::mem::replace(before, life);
                *old = message;
                self.left(before, true);
                self.entered(life);
                return self.shrink();
            }
            self.latest.insert(message.subject().into(), end);
        }
        self.bytes += size(&message);
        self.waiting.push_back(Item::Message(life, message));
        self.entered(life);
        self.shrink();
    }

    /// Makes room. One message may always wait, however large.
    fn shrink(&mut self) {
        while self.is_over() {
            if self.on_slow == OnSlow::Fail {
                self.ended = Some(self.waiting.len());
                self.waiting.clear();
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
            // Each publisher keeps to the limits by itself, and counts payloads only.
            publishers = self.sources.len().max(1);
            bytes_max = bytes_max.saturating_add(items_max.saturating_mul(BESIDE_PAYLOAD_MAX));
            // A loss may stand before each message.
            items_max = items_max.saturating_mul(2);
        }
        self.waiting.len() > items_max.saturating_mul(publishers)
            || self.bytes > bytes_max.saturating_mul(publishers) && self.waiting.len() > publishers
    }

    fn pop(&mut self, is_lost: bool) -> Option<Item> {
        let item = self.waiting.pop_front()?;
        self.first += 1;
        if let Item::Message(life, message) = &item {
            self.bytes -= size(message);
            if self.on_slow == OnSlow::KeepLatest {
                self.latest.remove(message.subject());
            }
            self.left(*life, is_lost);
        }
        Some(item)
    }

    fn entered(&mut self, life: Incarnation) {
        if let Some(source) = self.sources.get_mut(&life) {
            source.waiting += 1;
        }
    }

    fn left(&mut self, life: Incarnation, is_lost: bool) {
        let Some(source) = self.sources.get_mut(&life) else { return };
        source.waiting -= 1;
        source.lost += u64::from(is_lost);
        // Who does not wait needs to know of losses only. The first message that is taken plans a report, and
        // half of the queue makes it urgent.
        let taken = source.progress().taken - source.reported.taken;
        let is_news = taken == 1 || taken == (self.messages_max as u64).div_ceil(2);
        if is_lost || is_news && matches!(self.on_slow, OnSlow::Block(_)) {
            self.changed.insert(source.node.clone(), life);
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
        self.incomplete.map(|since| since + OVERTAKEN_MAX)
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
