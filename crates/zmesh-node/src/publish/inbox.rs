//! The message queue of one subscription, with loss reports and overflow policies.
//!
//! Each publisher counts the messages that it sends and drops, and includes both counts in each
//! message. Messages get here in order, so the counts show exactly how many are lost, and where.
//!
//! A subscription may have several patterns. Each is counted separately, as a [`PublisherFeed`],
//! and all share one queue in arrival order.
//!
//! Pure.
//!
//! Invariant: the messages of one feed are delivered in the order in which they were sent, each
//! once.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use zmesh_base::{Incarnation, NodeId};
use zmesh_protocol::internals::*;

use super::allowance::Allowance;
use super::counters::ReceivedTotals;
use super::message::{Loss, Message};
use super::wire::{ReadProgress, SentCounts};

/// The memory of a queued message besides its subject, headers and payload: its place in the queue,
/// and what the allocator adds.
pub(super) const MESSAGE_BYTES: usize = size_of::<Item>() + 48;
/// A longer queue is a backlog. Its messages release the buffers in which they arrived, and its
/// places are freed when it has been read.
const BACKLOG_MESSAGES: usize = 1_024;
/// The maximum memory overhead of a message, including the longest subject and the largest headers.
const OVERHEAD_BYTES_MAX: usize = 9 << 10;

/// What happens when a subscriber does not keep up with the publishers.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum OnSlow {
    /// Each publisher waits at most this long for capacity, and then drops the message. After such
    /// a timeout, the publisher does not wait again until the subscriber has consumed a message.
    /// The queue limits apply per publisher and pattern.
    Block(Duration),
    /// The oldest messages are dropped.
    DropOldest,
    /// The subscription ends with [`Loss::TooSlow`].
    Fail,
    /// Only the latest message of each subject is queued. It takes the position of the message that
    /// it replaces. If there are too many subjects, the oldest messages are dropped.
    KeepLatest,
}

/// The messages of one publisher for one pattern.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct PublisherFeed {
    pub(super) publisher: Incarnation,
    /// The pattern's id on the wire.
    pub(super) id: u64,
}

/// Why a message that has arrived is not delivered.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Undeliverable {
    /// Its publisher may not send it, so the subscriber has missed nothing.
    Denied,
    /// It might have been allowed at another time.
    Lost,
}

/// A message that has arrived.
pub(super) type ArrivedMessage = Result<Message, Undeliverable>;

/// The queued messages and losses of one subscription.
#[derive(Debug)]
pub(super) struct Inbox {
    pub(super) on_slow: OnSlow,
    pub(super) messages_max: usize,
    pub(super) bytes_max: usize,
    pub(super) allowance: Allowance,
    pub(super) received: ReceivedTotals,
    waiting: VecDeque<Item>,
    bytes: usize,
    /// The sequence number of the first queued item; items are numbered consecutively.
    first: u64,
    /// For [`OnSlow::KeepLatest`]: the sequence number of each subject's queued message.
    latest: BTreeMap<Box<str>, u64>,
    /// Losses that precede the first queued item, by publisher.
    missing: BTreeMap<NodeId, u64>,
    /// Publishers with a possible gap before the first queued item.
    gaps: BTreeSet<NodeId>,
    /// The feeds whose counts are not zero.
    sources: BTreeMap<PublisherFeed, FeedState>,
    /// Feeds that may need a progress report, and their publishers.
    changed: BTreeMap<PublisherFeed, NodeId>,
    /// The publishers whose messages were lost since they were last [taken](Self::take_lossy).
    lossy: BTreeMap<Incarnation, NodeId>,
    ended: Option<usize>,
    /// Whether the terminal error was returned.
    end_reported: bool,
}

#[derive(Debug)]
enum Item {
    Gap(NodeId),
    Message(PublisherFeed, Message),
    Missing(NodeId, u64),
}

/// The state of one feed.
#[derive(Debug)]
struct FeedState {
    node: NodeId,
    /// All messages up to these counts have arrived or are considered lost.
    counts: SentCounts,
    /// The latest counts that the publisher reported.
    announced: SentCounts,
    /// The number of this publisher's messages in the inbox.
    waiting: u64,
    lost: u64,
    /// Whether messages have not arrived since that was last [taken](Inbox::take_missed).
    has_missed: bool,
    reported: ReadProgress,
}

impl Inbox {
    pub(super) fn new(on_slow: OnSlow, messages_max: usize, bytes_max: usize) -> Self {
        Self {
            on_slow,
            messages_max,
            bytes_max,
            allowance: Allowance::default(),
            received: ReceivedTotals::default(),
            waiting: VecDeque::new(),
            bytes: 0,
            first: 0,
            latest: BTreeMap::new(),
            missing: BTreeMap::new(),
            gaps: BTreeSet::new(),
            sources: BTreeMap::new(),
            changed: BTreeMap::new(),
            lossy: BTreeMap::new(),
            ended: None,
            end_reported: false,
        }
    }

    /// Adds a received message; those before it that have not arrived are lost. `node` and `feed`
    /// identify the sender that maintains `counts`, which may be a relay.
    #[inline]
    pub(super) fn receive(
        &mut self,
        node: &NodeId,
        feed: PublisherFeed,
        counts: SentCounts,
        arrival: ArrivedMessage,
    ) {
        let Some(source) = self.source(feed, node) else { return };
        // Its successors may have been read.
        if counts.sent <= source.counts.sent {
            return;
        }
        let before = SentCounts { sent: counts.sent - 1, ..counts };
        match arrival {
            Ok(message) if source.counts == before && source.announced == before => {
                source.counts = counts;
                source.announced = counts;
                self.push(feed, message);
            }
            arrival => self.receive_irregular(node, feed, before, arrival),
        }
    }

    /// Handles a message that is not delivered, or that has missing ones before or after it.
    #[cold]
    fn receive_irregular(
        &mut self,
        node: &NodeId,
        feed: PublisherFeed,
        before: SentCounts,
        arrival: ArrivedMessage,
    ) {
        let Some(source) = self.source(feed, node) else { return };
        source.announce(SentCounts { sent: before.sent + 1, ..before });
        self.settle(node, feed, before);
        let Some(source) = self.source(feed, node) else { return };
        source.counts.sent += 1;
        match arrival {
            Ok(message) => self.push(feed, message),
            Err(rejection) => {
                source.lost += 1;
                self.lossy.insert(feed.publisher, node.clone());
                self.changed.insert(feed, node.clone());
                self.push_missing(node.clone(), u64::from(rejection == Undeliverable::Lost));
            }
        }
        self.announce(node, feed, self.announced(feed));
    }

    /// Reports the messages up to these counts as lost, unless they have arrived.
    pub(super) fn settle(&mut self, node: &NodeId, feed: PublisherFeed, counts: SentCounts) {
        let Some(source) = self.source(feed, node) else { return };
        let lost = counts.sent.saturating_sub(source.counts.sent);
        let dropped = counts.dropped.saturating_sub(source.counts.dropped);
        source.counts.sent += lost;
        source.counts.dropped += dropped;
        source.announce(source.counts);
        source.lost += lost;
        source.has_missed |= lost > 0 || dropped > 0;
        if lost > 0 {
            self.changed.insert(feed, node.clone());
            self.lossy.insert(feed.publisher, node.clone());
        }
        self.push_missing(node.clone(), lost.saturating_add(dropped));
    }

    /// Records a publisher's counts, which show how many messages are still to come.
    pub(super) fn announce(&mut self, node: &NodeId, feed: PublisherFeed, counts: SentCounts) {
        if counts == SentCounts::default() {
            return;
        }
        let Some(source) = self.source(feed, node) else { return };
        source.announce(counts);
        if source.counts.sent == source.announced.sent {
            let announced = source.announced;
            self.settle(node, feed, announced);
        }
    }

    /// Stops expecting the messages that a publisher has announced, because it has vanished.
    pub(super) fn stop_expecting(&mut self, publisher: Incarnation) {
        let feeds = self.sources.range_mut(feeds_of(publisher));
        feeds.for_each(|(_, source)| source.announced = source.counts);
    }

    /// Reports that an unknown number of a publisher's messages may be missing.
    pub(super) fn push_gap(&mut self, node: &NodeId) {
        match self.waiting.back() {
            _ if self.ended.is_some() => return,
            Some(Item::Gap(last)) if last == node => return,
            None if self.gaps.contains(node) => return,
            None => drop(self.gaps.insert(node.clone())),
            Some(_) => self.waiting.push_back(Item::Gap(node.clone())),
        }
        self.received.gaps += 1;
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
        if let Some(from) = self.gaps.pop_first() {
            return Some(Err(Loss::Missed { from, count: 0 }));
        }
        match self.pop(false)? {
            Item::Gap(from) => Some(Err(Loss::Missed { from, count: 0 })),
            Item::Message(_, message) => Some(Ok(message)),
            Item::Missing(from, count) => Some(Err(Loss::Missed { from, count })),
        }
    }

    /// Whether the subscription has ended.
    pub(super) fn has_ended(&self) -> bool {
        self.end_reported
    }

    /// The number of messages that the application has not taken, or that are still expected.
    pub(super) fn unread(&self) -> usize {
        let queued = self.waiting.iter().filter(|item| matches!(item, Item::Message(..))).count();
        let expected = self.sources.values().map(|it| it.announced.sent - it.counts.sent);
        let expected = usize::try_from(expected.fold(0, u64::saturating_add));
        queued.saturating_add(expected.unwrap_or(usize::MAX))
    }

    /// Whether nothing is queued.
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Whether a publisher has ever had a message for this subscription.
    pub(super) fn has_heard(&self, publisher: Incarnation) -> bool {
        self.sources.range(feeds_of(publisher)).next().is_some()
    }

    /// A publisher's counts up to which every message has been queued or declared lost.
    pub(super) fn counts(&self, feed: PublisherFeed) -> SentCounts {
        self.sources.get(&feed).map_or_else(SentCounts::default, |source| source.counts)
    }

    /// The latest counts that a publisher has reported.
    fn announced(&self, feed: PublisherFeed) -> SentCounts {
        self.sources.get(&feed).map_or_else(SentCounts::default, |source| source.announced)
    }

    pub(super) fn take_lossy(&mut self) -> Option<(Incarnation, NodeId)> {
        self.lossy.pop_first()
    }

    pub(super) fn has_changed(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Takes the publishers whose progress has changed since the last call.
    pub(super) fn take_changed(&mut self) -> BTreeMap<PublisherFeed, NodeId> {
        std::mem::take(&mut self.changed)
    }

    /// The progress in consuming a publisher's messages.
    pub(super) fn progress(&self, feed: PublisherFeed) -> Option<ReadProgress> {
        self.sources.get(&feed).map(FeedState::progress)
    }

    /// Whether a publisher may be waiting for the next report.
    pub(super) fn is_urgent(&self, feed: PublisherFeed) -> bool {
        let Some(source) = self.sources.get(&feed) else { return false };
        let taken = source.progress().taken - source.reported.taken;
        matches!(self.on_slow, OnSlow::Block(_)) && taken >= (self.messages_max as u64).div_ceil(2)
    }

    /// Records that `progress` was reported to a publisher.
    pub(super) fn reported(&mut self, feed: PublisherFeed, progress: ReadProgress) {
        if let Some(source) = self.sources.get_mut(&feed) {
            source.reported = progress;
        }
    }

    /// Forgets the feeds that will not continue. Their queued messages stay.
    pub(super) fn forget(&mut self, is_over: impl Fn(PublisherFeed) -> bool) {
        self.sources.retain(|feed, _| !is_over(*feed));
    }

    /// Takes the patterns of which messages have not arrived since the last call.
    pub(super) fn take_missed(&mut self) -> Vec<u64> {
        let feeds = self.sources.iter_mut();
        feeds
            .filter_map(|(feed, it)| std::mem::take(&mut it.has_missed).then_some(feed.id))
            .collect()
    }

    /// The feeds whose publishers have announced messages that have not arrived.
    pub(super) fn incomplete(&self) -> impl Iterator<Item = PublisherFeed> {
        let incomplete = self.sources.iter().filter(|(_, it)| it.counts.sent < it.announced.sent);
        incomplete.map(|(feed, _)| *feed)
    }

    /// The state of a feed; `None` if the subscription has ended, or the feed is that of another node.
    #[inline]
    fn source(&mut self, feed: PublisherFeed, node: &NodeId) -> Option<&mut FeedState> {
        if self.ended.is_some() {
            return None;
        }
        let source = self.sources.entry(feed).or_insert_with(|| FeedState {
            has_missed: false,
            node: node.clone(),
            counts: SentCounts::default(),
            announced: SentCounts::default(),
            waiting: 0,
            lost: 0,
            reported: ReadProgress::default(),
        });
        Some(source).filter(|it| it.node == *node)
    }

    fn push_missing(&mut self, node: NodeId, count: u64) {
        self.received.missed = self.received.missed.saturating_add(count);
        match self.waiting.back_mut() {
            _ if count == 0 => {}
            Some(Item::Missing(last, before)) if *last == node => *before += count,
            None => *self.missing.entry(node).or_default() += count,
            Some(Item::Gap(_) | Item::Message(..) | Item::Missing(..)) => {
                self.waiting.push_back(Item::Missing(node, count));
            }
        }
    }

    fn push(&mut self, feed: PublisherFeed, mut message: Message) {
        self.received.messages += 1;
        if self.waiting.len() > BACKLOG_MESSAGES {
            message.release_buffer();
        }
        if self.on_slow == OnSlow::KeepLatest {
            let end = self.first + self.waiting.len() as u64;
            let place = self.latest.get(message.subject()).copied();
            let place = place.and_then(|number| usize::try_from(number - self.first).ok());
            if let Some(Item::Message(before, old)) = place.and_then(|at| self.waiting.get_mut(at))
            {
                message.replaced = old.replaced + 1;
                self.bytes = self.bytes + size(&message) - size(old);
                let before = std::mem::replace(before, feed);
                *old = message;
                self.left(before, true);
                self.entered(feed);
                return self.shrink();
            }
            self.latest.insert(message.subject().into(), end);
        }
        self.bytes += size(&message);
        self.waiting.push_back(Item::Message(feed, message));
        self.entered(feed);
        self.shrink();
    }

    /// Evicts items until the queue is within its limits. One message is always allowed, however
    /// large.
    fn shrink(&mut self) {
        while self.is_over() || self.exceeds_budget() {
            if self.on_slow == OnSlow::Fail {
                self.ended = Some(self.waiting.len());
                self.received.missed = self.received.missed.saturating_add(self.unread() as u64);
                self.waiting.clear();
                self.allowance = Allowance::default();
                let sources = std::mem::take(&mut self.sources).into_iter();
                self.lossy.extend(sources.map(|(feed, it)| (feed.publisher, it.node)));
                return;
            }
            let (node, count) = match self.pop(true) {
                Some(Item::Gap(node)) => {
                    self.gaps.insert(node);
                    continue;
                }
                Some(Item::Message(_, message)) => {
                    let count = 1 + message.replaced;
                    self.received.missed = self.received.missed.saturating_add(count);
                    (message.from, count)
                }
                Some(Item::Missing(node, count)) => (node, count),
                None => return,
            };
            *self.missing.entry(node).or_default() += count;
        }
    }

    fn is_over(&self) -> bool {
        let mut publishers = 1;
        let mut items_max = self.messages_max;
        let mut bytes_max = self.bytes_max;
        if let OnSlow::Block(_) = self.on_slow {
            // Each publisher enforces the limits independently, and may count only payloads.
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
        if let Item::Message(feed, message) = self.waiting.front()? {
            self.bytes -= size(message);
            self.allowance.cover(self.bytes);
            if self.on_slow == OnSlow::KeepLatest {
                self.latest.remove(message.subject());
            }
            self.left(*feed, is_lost);
        }
        self.first += 1;
        if self.waiting.len() == 1 {
            self.waiting.shrink_to(BACKLOG_MESSAGES);
        }
        self.waiting.pop_front()
    }

    fn entered(&mut self, feed: PublisherFeed) {
        if let Some(source) = self.sources.get_mut(&feed) {
            source.waiting += 1;
        }
    }

    fn left(&mut self, feed: PublisherFeed, is_lost: bool) {
        let Some(source) = self.sources.get_mut(&feed) else { return };
        // The feed may have been forgotten and recreated since the message was queued.
        source.waiting = source.waiting.saturating_sub(1);
        if is_lost {
            source.lost += 1;
            self.lossy.insert(feed.publisher, source.node.clone());
        }
        // A non-blocking subscription reports only losses. A blocking subscription also reports
        // progress: the first consumed message schedules a report, and consuming half of the queue
        // makes the report urgent.
        let taken = source.progress().taken - source.reported.taken;
        let is_reportable = taken == 1 || taken == (self.messages_max as u64).div_ceil(2);
        if is_lost || is_reportable && matches!(self.on_slow, OnSlow::Block(_)) {
            self.changed.insert(feed, source.node.clone());
        }
    }
}

impl FeedState {
    fn announce(&mut self, counts: SentCounts) {
        if counts.sent >= self.announced.sent {
            let dropped = counts.dropped.max(self.announced.dropped);
            self.announced = SentCounts { sent: counts.sent, dropped };
        }
    }

    fn progress(&self) -> ReadProgress {
        ReadProgress { id: 0, taken: self.counts.sent - self.waiting, lost: self.lost }
    }
}

fn feeds_of(publisher: Incarnation) -> RangeInclusive<PublisherFeed> {
    PublisherFeed { publisher, id: 0 }..=PublisherFeed { publisher, id: u64::MAX }
}

fn size(message: &Message) -> usize {
    let headers = message.headers.as_bytes();
    message.payload.len() + message.subject.as_bytes().len() + headers.len() + MESSAGE_BYTES
}

#[cfg(test)]
mod tests;
