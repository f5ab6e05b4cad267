//! Publishers of earlier releases, whose ticks have no position and are not acknowledged.
//!
//! Their messages can overtake each other when a second link joins, and they repeat lost ones at most
//! once, when they get the full list of subscriptions. They never say that a message is lost. So an
//! early message waits for its predecessors for a while, and those are then declared lost.
//!
//! Pure: time enters as `now`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Subscriber;
use crate::id::{Incarnation, NodeId};
use crate::publish::inbox::{ArrivedMessage, Inbox, PublisherFeed, size};
use crate::publish::wire::{Acknowledgement, SentCounts};
use crate::time::Time;

/// How long an early message waits for its predecessors.
const REORDER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long it waits while a publisher that has returned is being asked for those.
const RESUME_WAIT: Duration = Duration::from_secs(10);
/// The most early messages of one feed. If more arrive, their predecessors are declared lost.
const EARLY_MAX: usize = 1_024;

/// The feeds that lack messages.
#[derive(Debug, Default)]
pub(super) struct Reordering(BTreeMap<PublisherFeed, IncompleteFeed>);

#[derive(Debug)]
struct IncompleteFeed {
    node: NodeId,
    /// When the missing messages are declared lost.
    due: Time,
    /// By their numbers, each with the time of its arrival.
    early: BTreeMap<u64, (Time, SentCounts, ArrivedMessage)>,
    early_bytes: usize,
}

impl Reordering {
    /// Passes a message to the inbox once it is in order.
    pub(super) fn receive(
        &mut self,
        now: Time,
        inbox: &mut Inbox,
        node: &NodeId,
        feed: PublisherFeed,
        counts: SentCounts,
        arrival: ArrivedMessage,
    ) {
        if counts.sent <= inbox.counts(feed).sent.saturating_add(1) {
            inbox.receive(node, feed, counts, arrival);
            return self.advance(now, inbox, feed);
        }
        inbox.announce(node, feed, counts);
        let incomplete = self.incomplete(now, node, feed);
        incomplete.early_bytes += bytes(&arrival);
        if let Some((.., twice)) = incomplete.early.insert(counts.sent, (now, counts, arrival)) {
            incomplete.early_bytes -= bytes(&twice);
        }
        if incomplete.early.len() > EARLY_MAX || incomplete.early_bytes > inbox.bytes_max {
            self.skip(now, inbox, feed);
        }
    }

    /// Starts the wait again, if the counts that the publisher has just reported show missing messages.
    pub(super) fn announced(
        &mut self,
        now: Time,
        inbox: &Inbox,
        node: &NodeId,
        feed: PublisherFeed,
    ) {
        if inbox.awaits(feed) {
            self.incomplete(now, node, feed).due = now + REORDER_TIMEOUT;
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.0.values().map(|it| it.due).min()
    }

    fn incomplete(&mut self, now: Time, node: &NodeId, feed: PublisherFeed) -> &mut IncompleteFeed {
        self.0.entry(feed).or_insert_with(|| IncompleteFeed {
            node: node.clone(),
            due: now + REORDER_TIMEOUT,
            early: BTreeMap::new(),
            early_bytes: 0,
        })
    }

    /// Passes on the early messages that are in order now.
    fn advance(&mut self, now: Time, inbox: &mut Inbox, feed: PublisherFeed) {
        let Some(incomplete) = self.0.get_mut(&feed) else { return };
        while let Some(first) = incomplete.early.first_entry()
            && *first.key() <= inbox.counts(feed).sent.saturating_add(1)
        {
            let (_, counts, arrival) = first.remove();
            incomplete.early_bytes -= bytes(&arrival);
            inbox.receive(&incomplete.node, feed, counts, arrival);
        }
        let since = incomplete.early.values().next().map_or(now, |(since, ..)| *since);
        incomplete.due = incomplete.due.max(since + REORDER_TIMEOUT);
        if !inbox.awaits(feed) {
            self.0.remove(&feed);
        }
    }

    /// Declares the next messages lost, up to the first that has arrived.
    fn skip(&mut self, now: Time, inbox: &mut Inbox, feed: PublisherFeed) {
        let Some(IncompleteFeed { node, early, .. }) = self.0.get(&feed) else { return };
        let before = |next: &u64| SentCounts { sent: next - 1, ..inbox.counts(feed) };
        let counts = early.keys().next().map_or_else(|| inbox.announced(feed), before);
        inbox.settle(node, feed, counts);
        self.advance(now, inbox, feed);
    }
}

fn bytes(arrival: &ArrivedMessage) -> usize {
    arrival.as_ref().map_or(0, size)
}

impl Subscriber {
    /// Declares the overdue messages lost.
    pub(super) fn skip_overdue(&mut self, now: Time) {
        while let Some((&feed, incomplete)) =
            self.reordering.0.iter_mut().find(|it| it.1.due <= now)
        {
            let publisher = self.publishers.get(&incomplete.node);
            let publisher = publisher.filter(|it| it.incarnation == feed.publisher);
            let owner = self.patterns.get(&feed.id).map(|it| it.subscription);
            let Some((id, owner)) =
                owner.and_then(|id| Some((id, self.subscriptions.get_mut(&id)?)))
            else {
                self.reordering.0.remove(&feed);
                continue;
            };
            if publisher.is_some_and(|it| it.is_being_asked(now, RESUME_WAIT)) {
                incomplete.due = now + REORDER_TIMEOUT;
            } else {
                self.reordering.skip(now, &mut owner.inbox, feed);
                self.note_progress(now, id);
                self.woken.push(id);
            }
        }
    }

    /// Answers a publisher that has `sent` these counts. A pattern that has ended needs no more.
    pub(super) fn legacy_receipt(
        &mut self,
        node: &NodeId,
        publisher: Incarnation,
        sent: &[(u64, SentCounts)],
    ) -> Acknowledgement {
        let mut has_new_gap = false;
        let counts = Vec::from_iter(sent.iter().map(|&(id, SentCounts { sent, .. })| {
            let owner =
                self.patterns.get(&id).and_then(|it| self.subscriptions.get(&it.subscription));
            let Some(owner) = owner.filter(|it| !it.inbox.has_failed()) else { return (id, sent) };
            let feed = PublisherFeed { publisher, id };
            has_new_gap |= owner.inbox.announced(feed).sent < sent;
            (id, owner.inbox.counts(feed).sent)
        }));
        if has_new_gap {
            // The full list makes the publisher repeat them.
            self.joined(Some(node));
        }
        let losses = self.publisher_mut(node, publisher).map_or(0, |it| it.losses);
        Acknowledgement { losses, counts, ..Acknowledgement::default() }
    }
}
