//! The subscribing side of a node: its subscriptions, and what each publisher knows of them.
//!
//! A publisher gets the full list of subscriptions when it joins, and deltas afterwards. The
//! publisher confirms each update before the next is sent, so the node knows which publishers lack
//! a subscription. The updates also report the subscriber's progress.
//!
//! On the wire, each pattern of a subscription has an id of its own. The id of the first pattern
//! also identifies the subscription.
//!
//! Pure: time enters as `now`.

use std::collections::BTreeMap;
use std::time::Duration;

use zmesh_base::memory::Budget;
use zmesh_base::{Incarnation, NodeId, Time, earliest};
use zmesh_mesh::interest::journal::Journal;
use zmesh_protocol::pattern::Pattern;

use super::allowance::Allowance;
use super::counters::ReceivedTotals;
use super::inbox::{Inbox, OnSlow, PublisherFeed, Undeliverable};
use super::message::{Loss, Message, PatternId};
use super::publisher::SUBSCRIPTIONS_MAX;
use super::screening::Screening;
use super::selection::Selection;
use super::wire::{Interest, Publication, PublishEnvelope, SentCounts, Wanted};

mod drain;
mod publishers;

use publishers::{Departed, RemotePublisher};

/// How long a progress report may be delayed for batching, unless a publisher is waiting for it.
const REPORT_DELAY: Duration = Duration::from_millis(50);
/// A longer list takes the timeout of an update again for each of this many patterns.
pub(super) const PATTERNS_PER_TIMEOUT: usize = 10_000;
/// The size of a pattern in an update, besides its texts, and what an update needs besides them all.
const PATTERN_BYTES: usize = 43;
const UPDATE_BYTES: usize = 256 << 10;

/// The state machine of a node's subscribing side.
#[derive(Debug, Default)]
pub(super) struct Subscriber {
    subscriptions: BTreeMap<u64, LocalSubscription>,
    /// The patterns of all subscriptions. A pattern's id is the revision at which it was added.
    patterns: BTreeMap<u64, RegisteredPattern>,
    /// The size of their list, and the most that fits into a message.
    list_bytes: usize,
    list_bytes_max: Option<usize>,
    journal: Journal,
    /// The highest id of a pattern that was [established](Self::establish).
    established: u64,
    publishers: BTreeMap<NodeId, RemotePublisher>,
    departed: Departed,
    /// The earliest deadline that arose since the last [`poll_timeout`](Self::poll_timeout).
    soonest: Option<Time>,
    /// When the subscriptions were last notified that this node had been given up.
    gap_reported: Option<Time>,
    /// The subscriptions with news for their readers, other than received messages.
    woken: Vec<u64>,
    /// The totals of the subscriptions that were dropped.
    retired: ReceivedTotals,
    /// The revision at which a drain left the queue groups.
    left_groups: Option<u64>,
    /// The unread messages of queue group members that were dropped during the drain.
    abandoned: usize,
}

/// The options of a subscription.
#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) pattern: Box<str>,
    /// See [`Wanted::prefix`].
    pub(super) prefix: Box<str>,
    pub(super) group: Box<str>,
    pub(super) echo: bool,
    pub(super) on_slow: OnSlow,
    pub(super) messages_max: usize,
    pub(super) bytes_max: usize,
}

#[derive(Debug)]
struct LocalSubscription {
    options: Options,
    inbox: Inbox,
    /// The ids of its patterns.
    ids: Vec<u64>,
    stage: Stage,
    /// Whether the application has taken a message, and has not asked for the next one yet.
    is_processing: bool,
}

/// How far a drain has ended a subscription.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Stage {
    Open,
    /// Its patterns are withdrawn, but messages may be in transit.
    Leaving,
    /// It ends when its queue is empty.
    Closed,
    /// The application has seen the end.
    Ended,
}

/// One pattern of a subscription.
#[derive(Debug)]
struct RegisteredPattern {
    subscription: u64,
    pattern: Box<str>,
    /// The same, parsed.
    matcher: Option<Pattern>,
    prefix: Box<str>,
    /// Its size in the list.
    bytes: usize,
    /// From when the application relies on the pattern.
    established: Option<Time>,
    /// The queue group, if it differs from the subscription's.
    group: Option<Box<str>>,
    /// Whether it is withdrawn, but its messages in transit are still accepted.
    is_retired: bool,
}

/// What has become of the messages that a publisher has counted, and that have not arrived.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum CountedMessages {
    /// They are lost.
    Settled,
    /// They will arrive, or a notice will.
    InTransit,
}

/// An interest update for one publisher.
#[derive(Debug)]
pub(super) struct InterestUpdate {
    pub(super) node: NodeId,
    pub(super) incarnation: Incarnation,
    pub(super) interest: Interest,
    /// How long the publisher may take to answer before the update is repeated.
    pub(super) timeout: Duration,
}

impl Subscriber {
    // ---- subscriptions ---------------------------------------------------------------------

    /// A subscriber whose updates have at most this size.
    pub(super) fn within(message_bytes: usize) -> Self {
        Self { list_bytes_max: Some(message_bytes.saturating_sub(UPDATE_BYTES)), ..Self::default() }
    }

    /// Adds a subscription, and returns its id; `None` if there are too many patterns.
    pub(super) fn subscribe(&mut self, options: Options) -> Option<u64> {
        let Options { pattern, prefix, group, .. } = &options;
        let id = self.register(self.journal.revision() + 1, pattern, prefix, group.len())?;
        let inbox = Inbox::new(options.on_slow, options.messages_max, options.bytes_max);
        let subscription = LocalSubscription {
            options,
            inbox,
            ids: vec![id],
            stage: Stage::Open,
            is_processing: false,
        };
        self.subscriptions.insert(id, subscription);
        Some(id)
    }

    /// Adds a pattern to a subscription, and returns its id; `None` if there are too many. A queue
    /// `group` replaces that of the subscription.
    pub(super) fn add(
        &mut self,
        subscription: u64,
        pattern: &str,
        prefix: &str,
        group: Option<&str>,
    ) -> Option<u64> {
        let group_bytes =
            group.unwrap_or(&self.subscriptions.get(&subscription)?.options.group).len();
        let id = self.register(subscription, pattern, prefix, group_bytes)?;
        self.subscriptions.get_mut(&subscription)?.ids.push(id);
        self.patterns.get_mut(&id)?.group = group.map(Into::into);
        Some(id)
    }

    fn register(
        &mut self,
        subscription: u64,
        pattern: &str,
        prefix: &str,
        group_bytes: usize,
    ) -> Option<u64> {
        let prefix_bytes = if prefix.is_empty() { 0 } else { size_of::<u64>() + 1 + prefix.len() };
        let bytes = PATTERN_BYTES + pattern.len() + prefix_bytes + group_bytes;
        let is_full = self.list_bytes_max.is_some_and(|max| self.list_bytes + bytes > max);
        if is_full || self.patterns.len() >= SUBSCRIPTIONS_MAX {
            return None;
        }
        self.list_bytes += bytes;
        let id = self.journal.add();
        let registered = RegisteredPattern {
            subscription,
            pattern: pattern.into(),
            matcher: Pattern::new(pattern).ok(),
            prefix: prefix.into(),
            bytes,
            established: None,
            group: None,
            is_retired: false,
        };
        self.patterns.insert(id, registered);
        Some(id)
    }

    /// Charges the backlog of a subscription to `budget`.
    pub(super) fn charge(&mut self, id: u64, budget: Option<&Budget>) {
        if let Some(subscription) = self.subscriptions.get_mut(&id) {
            subscription.inbox.allowance = Allowance::new(budget);
        }
    }

    /// Records that the application relies on a pattern from now on, confirmed or not.
    pub(super) fn establish(&mut self, now: Time, id: u64) {
        if let Some(registered) = self.patterns.get_mut(&id) {
            registered.established = Some(now);
            self.established = self.established.max(id);
        }
    }

    /// Removes patterns of a subscription, given in ascending order. Their queued messages stay.
    pub(super) fn remove(&mut self, subscription: u64, removed: &[u64]) {
        let Some(LocalSubscription { inbox, ids, .. }) = self.subscriptions.get_mut(&subscription)
        else {
            return;
        };
        let is_removed = |id: u64| removed.binary_search(&id).is_ok();
        inbox.forget(|feed| is_removed(feed.id));
        for id in Vec::from_iter(ids.extract_if(.., |id| is_removed(*id))) {
            if self.unregister(id).is_some_and(|it| !it.is_retired) {
                self.withdraw(id);
            }
        }
    }

    fn unregister(&mut self, id: u64) -> Option<RegisteredPattern> {
        self.patterns.remove(&id).inspect(|it| self.list_bytes -= it.bytes)
    }

    pub(super) fn unsubscribe(&mut self, subscription: u64) {
        let Some(removed) = self.subscriptions.remove(&subscription) else { return };
        self.retired = self.retired.plus(removed.inbox.received);
        if removed.stage != Stage::Open {
            self.abandoned = self.abandoned.saturating_add(removed.inbox.unread());
        }
        for id in removed.ids {
            self.unregister(id);
            self.withdraw(id);
        }
    }

    /// Schedules the removal of a pattern at all publishers.
    fn withdraw(&mut self, id: u64) {
        self.journal.remove(id, self.patterns.len());
    }

    /// The next message or loss of a subscription.
    pub(super) fn take(
        &mut self,
        now: impl FnOnce() -> Time,
        subscription: u64,
    ) -> Option<Result<Message, Loss>> {
        let LocalSubscription { inbox, stage, is_processing, .. } =
            self.subscriptions.get_mut(&subscription)?;
        let taken = inbox.take();
        *is_processing = matches!(taken, Some(Ok(_)));
        if taken.is_none() && *stage == Stage::Closed {
            *stage = Stage::Ended;
        }
        if inbox.has_changed() {
            self.note_progress(now(), subscription);
        }
        taken
    }

    /// Whether a subscription has ended.
    pub(super) fn has_ended(&self, subscription: u64) -> bool {
        let subscription = self.subscriptions.get(&subscription);
        subscription.is_none_or(|it| it.stage == Stage::Ended || it.inbox.has_ended())
    }

    /// The id of a subscription's newest pattern.
    pub(super) fn newest(&self, subscription: u64) -> Option<u64> {
        self.subscriptions.get(&subscription)?.ids.last().copied()
    }

    /// The patterns of a subscription.
    pub(super) fn patterns(&self, subscription: u64) -> impl Iterator<Item = &str> {
        let ids = self.subscriptions.get(&subscription).into_iter().flat_map(|it| &it.ids);
        ids.filter_map(|id| Some(&*self.patterns.get(id)?.pattern))
    }

    /// Takes the subscriptions that got a loss or ended since the last call.
    pub(super) fn take_woken(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.woken)
    }

    /// The totals of all subscriptions, past and present.
    pub(super) fn received(&self) -> ReceivedTotals {
        self.subscriptions
            .values()
            .map(|it| it.inbox.received)
            .fold(self.retired, ReceivedTotals::plus)
    }

    pub(super) fn pattern_count(&self) -> usize {
        self.patterns.len()
    }

    // ---- messages --------------------------------------------------------------------------

    /// Delivers the messages of a tick that have passed `screening`, or the losses of a notice.
    /// Returns the subscriptions that got them.
    pub(super) fn receive(
        &mut self,
        now: Time,
        sender: &NodeId,
        envelope: PublishEnvelope,
        screening: &Screening,
    ) -> Vec<u64> {
        let PublishEnvelope { origin, position, targets, selections, from, mut contents } =
            envelope;
        if position.is_some_and(|position| !self.takes_tick(now, sender, origin, position)) {
            return Vec::new();
        }
        if contents.is_empty() {
            self.record_counts(now, sender, origin, targets, CountedMessages::Settled);
            return self.take_woken();
        }
        let from = from.as_ref().unwrap_or(sender);
        let all = Selection::first(contents.len());
        let mut targets =
            Vec::from_iter(targets.iter().enumerate().filter_map(|(at, &(id, next))| {
                let pattern = self.patterns.get(&id)?;
                Some(Target { id, pattern, next, messages: selections.get(at).unwrap_or(&all) })
            }));
        targets.sort_unstable_by_key(|target| (target.pattern.subscription, target.id));
        // The last target of a message gets the message itself, and the others get clones.
        let mut copies = vec![0_u32; contents.len()];
        for target in &targets {
            target.messages.iter().for_each(|position| copies[position] += 1);
        }
        let mut taken = Vec::new();
        for targets in targets
            .chunk_by_mut(|one, other| one.pattern.subscription == other.pattern.subscription)
        {
            let owner = targets[0].pattern.subscription;
            let Some(LocalSubscription { inbox, .. }) = self.subscriptions.get_mut(&owner) else {
                continue;
            };
            for (position, at) in arrival_order(targets) {
                let Target { id, pattern, next, .. } = &mut targets[at];
                copies[position] -= 1;
                let content = &mut contents[position];
                let content =
                    if copies[position] == 0 { std::mem::take(content) } else { content.clone() };
                let is_misdirected = screening.is_restricted && !pattern.matches(&content);
                let misdirected = is_misdirected.then_some(Undeliverable::Denied);
                let arrival = match screening.rejection(position).or(misdirected) {
                    Some(why) => Err(why),
                    None => Ok(message(from, screening, PatternId::new(*id - owner), content)),
                };
                inbox.receive(sender, PublisherFeed { publisher: origin, id: *id }, *next, arrival);
                next.sent = next.sent.saturating_add(1);
            }
            taken.push(owner);
        }
        taken.iter().for_each(|subscription| self.note_progress(now, *subscription));
        taken
    }

    /// Records a publisher's counts, which reveal losses that no later message follows.
    fn record_counts(
        &mut self,
        now: Time,
        node: &NodeId,
        publisher: Incarnation,
        counts: Vec<(u64, SentCounts)>,
        counted: CountedMessages,
    ) {
        for (id, counts) in counts {
            let Some(&RegisteredPattern { subscription, .. }) = self.patterns.get(&id) else {
                continue;
            };
            let Some(LocalSubscription { inbox, .. }) = self.subscriptions.get_mut(&subscription)
            else {
                continue;
            };
            let feed = PublisherFeed { publisher, id };
            match counted {
                CountedMessages::Settled => inbox.settle(node, feed, counts),
                CountedMessages::InTransit => inbox.announce(node, feed, counts),
            }
            self.note_progress(now, subscription);
            self.woken.push(subscription);
        }
    }

    /// Schedules the progress reports that a change of a subscription requires.
    fn note_progress(&mut self, now: Time, subscription: u64) {
        let Some(LocalSubscription { inbox, .. }) = self.subscriptions.get_mut(&subscription)
        else {
            return;
        };
        for (feed, node) in inbox.take_changed() {
            let publisher = self.publishers.get_mut(&node);
            let Some(publisher) = publisher.filter(|it| it.incarnation == feed.publisher) else {
                continue;
            };
            let delay = if inbox.is_urgent(feed) { Duration::ZERO } else { REPORT_DELAY };
            publisher.reports.insert(feed.id);
            publisher.report_at = earliest(publisher.report_at, Some(now + delay));
            self.soonest = earliest(self.soonest, publisher.due(self.journal.revision()));
        }
        for (incarnation, node) in Vec::from_iter(std::iter::from_fn(|| inbox.take_lossy())) {
            self.count_loss(&node, incarnation);
        }
    }

    // ---- time ------------------------------------------------------------------------------

    /// When [`report_vanished`](Self::report_vanished) or [`poll_update`](Self::poll_update) is next
    /// due.
    pub(super) fn poll_timeout(&mut self) -> Option<Time> {
        self.soonest = None;
        let updates =
            self.publishers.values().filter_map(|it| it.due(self.journal.revision())).min();
        earliest(updates, self.departed.poll_timeout())
    }

    /// Whether work became due before `time` since the last [`poll_timeout`](Self::poll_timeout).
    pub(super) fn is_due_before(&self, time: Option<Time>) -> bool {
        self.soonest.is_some_and(|soonest| time.is_none_or(|time| soonest < time))
    }

    /// What a publisher needs to know of a pattern; `None` if it is withdrawn.
    fn wanted(&self, feed: PublisherFeed, registered: &RegisteredPattern) -> Option<Wanted> {
        let LocalSubscription { options, inbox, stage, .. } =
            self.subscriptions.get(&registered.subscription)?;
        let wait = match options.on_slow {
            OnSlow::Block(wait) => wait.max(Duration::from_millis(1)),
            OnSlow::DropOldest | OnSlow::Fail | OnSlow::KeepLatest => Duration::ZERO,
        };
        (*stage == Stage::Open && !registered.is_retired).then(|| Wanted {
            id: feed.id,
            pattern: registered.pattern.clone(),
            prefix: registered.prefix.clone(),
            group: registered.group.as_ref().unwrap_or(&options.group).clone(),
            echo: options.echo,
            wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
            messages_max: u32::try_from(options.messages_max).unwrap_or(u32::MAX),
            bytes_max: options.bytes_max as u64,
            counts: inbox.counts(feed),
        })
    }
}

impl RegisteredPattern {
    fn matches(&self, content: &Publication) -> bool {
        self.matcher.as_ref().is_some_and(|pattern| pattern.matches(content.subject.as_str()))
    }
}

/// A pattern that gets messages of a tick.
struct Target<'a> {
    id: u64,
    pattern: &'a RegisteredPattern,
    /// The counts of its next message.
    next: SentCounts,
    messages: &'a Selection,
}

/// The positions of a message and of its target, for one subscription. That gets each message for
/// all its patterns before the next one.
fn arrival_order(targets: &[Target<'_>]) -> Vec<(usize, usize)> {
    let mut order = Vec::with_capacity(targets.iter().map(|target| target.messages.len()).sum());
    for (at, target) in targets.iter().enumerate() {
        order.extend(target.messages.iter().map(|position| (position, at)));
    }
    if targets.len() > 1 {
        order.sort_unstable();
    }
    order
}

fn message(
    from: &NodeId,
    screening: &Screening,
    pattern: PatternId,
    content: Publication,
) -> Message {
    let Publication { format, subject, payload, headers } = content;
    let from = from.clone();
    let sender = screening.sender.clone();
    Message { from, format, payload, headers, replaced: 0, offset: None, pattern, subject, sender }
}

impl Subscriber {
    /// Takes the patterns of a subscription that have missed messages since the last call.
    pub(in crate::publish) fn take_missed(&mut self, subscription: u64) -> Vec<u64> {
        self.subscriptions
            .get_mut(&subscription)
            .map(|it| it.inbox.take_missed())
            .unwrap_or_default()
    }

    /// Withdraws a pattern, whose messages are queued until it is [removed](Self::remove). Returns
    /// the revision that publishers must confirm.
    pub(in crate::publish) fn retire(&mut self, id: u64) -> u64 {
        if let Some(registered) = self.patterns.get_mut(&id) {
            registered.is_retired = true;
            self.withdraw(id);
        }
        self.journal.revision()
    }

    /// Whether messages for a retired pattern of this subscription are known to be in transit.
    pub(in crate::publish) fn awaits_retired(&self, subscription: u64) -> bool {
        let is_retired = |id| self.patterns.get(&id).is_some_and(|it| it.is_retired);
        let subscription = self.subscriptions.get(&subscription);
        subscription.is_some_and(|it| it.inbox.incomplete().any(|feed| is_retired(feed.id)))
    }
}

#[cfg(test)]
mod tests;
