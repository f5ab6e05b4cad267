//! The subscribing side of a node: its subscriptions, and what each publisher knows of them.
//!
//! A publisher gets the full list of subscriptions when it joins, and deltas afterwards. The
//! publisher confirms each update before the next is sent, so the node knows which publishers lack
//! a subscription. The updates also report the subscriber's progress.
//!
//! Pure: time enters as `now`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter::repeat_n;
use std::time::Duration;

use super::allowance::Allowance;
use super::inbox::{Inbox, OnSlow};
use super::message::{Loss, Message};
use super::publisher::{Link, SUBSCRIPTIONS_MAX};
use super::wire::{Answer, Content, Counts, Envelope, Interest, Progress, Wanted};
use crate::id::{Incarnation, NodeId};
use crate::memory::Budget;
use crate::time::{Time, earliest};

/// Maximum number of remembered removals. A publisher that is further behind gets the full list.
const REMOVED_MAX: usize = 1_000;
/// The delay before retrying a publisher that refused or did not respond.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a disconnected publisher is remembered. This is longer than a publisher remembers a
/// subscriber, so that the publisher's counts never refer to state that we have dropped.
const DISCONNECTED_TTL: Duration = Duration::from_secs(900);
/// How long a progress report may be delayed for batching, unless a publisher is waiting for it.
const REPORT_DELAY: Duration = Duration::from_millis(50);

/// The state machine of a node's subscribing side.
#[derive(Debug, Default)]
pub(super) struct Subscriber {
    /// The subscriptions by id. A subscription's id is the revision at which it was added.
    subscriptions: BTreeMap<u64, Subscription>,
    revision: u64,
    /// The most recently removed subscriptions, as (revision, id).
    removed: VecDeque<(u64, u64)>,
    /// The revision of the newest removal evicted from `removed`. A publisher at a lower revision
    /// needs the full list.
    removed_since: u64,
    publishers: BTreeMap<NodeId, Publisher>,
    /// Publishers that lost their link, and when; they may reconnect and resume.
    left: VecDeque<(Time, Incarnation)>,
    /// The earliest deadline that arose since the last [`poll_timeout`](Self::poll_timeout).
    soonest: Option<Time>,
}

/// The options of a subscription.
#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) pattern: Box<str>,
    pub(super) group: Box<str>,
    pub(super) echo: bool,
    pub(super) on_slow: OnSlow,
    pub(super) messages_max: usize,
    pub(super) bytes_max: usize,
}

#[derive(Debug)]
struct Subscription {
    options: Options,
    inbox: Inbox,
}

/// A linked node that may publish.
#[derive(Debug)]
struct Publisher {
    incarnation: Incarnation,
    /// The latest subscription revision that this publisher confirmed.
    known: u64,
    /// Whether an update to this publisher is in flight.
    is_updating: bool,
    /// Whether the publisher's link has rejoined since the in-flight update was sent.
    has_rejoined: bool,
    retry_at: Option<Time>,
    /// Why the last update to this publisher failed.
    refusal: Option<String>,
    /// The subscriptions whose progress must be reported to this publisher by `report_at`.
    reports: BTreeSet<u64>,
    report_at: Option<Time>,
}

/// An interest update for one publisher.
#[derive(Debug)]
pub(super) struct Update {
    pub(super) node: NodeId,
    pub(super) incarnation: Incarnation,
    pub(super) interest: Interest,
}

impl Subscriber {
    // ---- subscriptions ---------------------------------------------------------------------

    /// Adds a subscription, and returns its id; `None` if there are too many.
    pub(super) fn subscribe(&mut self, options: Options) -> Option<u64> {
        if self.subscriptions.len() >= SUBSCRIPTIONS_MAX {
            return None;
        }
        self.revision += 1;
        let inbox = Inbox::new(options.on_slow, options.messages_max, options.bytes_max);
        self.subscriptions.insert(self.revision, Subscription { options, inbox });
        Some(self.revision)
    }

    /// Charges the backlog of a subscription to `budget`.
    pub(super) fn charge(&mut self, id: u64, budget: Option<&Budget>) {
        if let Some(subscription) = self.subscriptions.get_mut(&id) {
            subscription.inbox.allowance = Allowance::new(budget);
        }
    }

    pub(super) fn unsubscribe(&mut self, id: u64) {
        if self.subscriptions.remove(&id).is_none() {
            return;
        }
        self.revision += 1;
        self.removed.push_back((self.revision, id));
        if self.removed.len() > REMOVED_MAX
            && let Some((revision, _)) = self.removed.pop_front()
        {
            self.removed_since = revision;
        }
    }

    /// The next message or loss of a subscription.
    pub(super) fn take(
        &mut self,
        now: impl FnOnce() -> Time,
        id: u64,
    ) -> Option<Result<Message, Loss>> {
        let inbox = &mut self.subscriptions.get_mut(&id)?.inbox;
        let taken = inbox.take();
        if inbox.has_changed() {
            self.note_progress(now(), id);
        }
        taken
    }

    /// Whether a subscription has ended.
    pub(super) fn has_ended(&self, id: u64) -> bool {
        self.subscriptions.get(&id).is_none_or(|subscription| subscription.inbox.has_ended())
    }

    // ---- messages --------------------------------------------------------------------------

    /// Delivers messages; returns the subscriptions that got them.
    pub(super) fn receive(&mut self, now: Time, sender: &NodeId, envelope: Envelope) -> Vec<u64> {
        let Envelope { origin, targets, from, contents } = envelope;
        let from = from.as_ref().unwrap_or(sender);
        let mut taken = Vec::with_capacity(targets.len());
        for ((id, first), contents) in targets.iter().zip(repeat_n(contents, targets.len())) {
            let Some(Subscription { inbox, .. }) = self.subscriptions.get_mut(id) else { continue };
            for (sent, content) in (first.sent..u64::MAX).zip(contents) {
                let Content { format, subject, payload, headers } = content;
                let from = from.clone();
                let message =
                    Message { from, format, payload, headers, replaced: 0, offset: None, subject };
                inbox.receive(now, sender, origin, Counts { sent, ..*first }, message);
            }
            self.soonest = earliest(self.soonest, inbox.due(origin));
            self.note_progress(now, *id);
            taken.push(*id);
        }
        taken
    }

    /// Schedules the progress reports that a change of a subscription requires.
    fn note_progress(&mut self, now: Time, id: u64) {
        let Some(Subscription { inbox, .. }) = self.subscriptions.get_mut(&id) else { return };
        for (node, incarnation) in inbox.take_changed() {
            let publisher = self.publishers.get_mut(&node);
            let Some(publisher) =
                publisher.filter(|publisher| publisher.incarnation == incarnation)
            else {
                continue;
            };
            let delay = if inbox.is_urgent(incarnation) { Duration::ZERO } else { REPORT_DELAY };
            publisher.reports.insert(id);
            publisher.report_at = earliest(publisher.report_at, Some(now + delay));
            self.soonest = earliest(self.soonest, publisher.due(self.revision));
        }
    }

    // ---- publishers ------------------------------------------------------------------------

    /// Updates the set of linked nodes and their incarnations.
    pub(super) fn linked(&mut self, now: Time, linked: &BTreeMap<NodeId, Link>) {
        let left = &mut self.left;
        self.publishers.retain(|node, publisher| {
            let is_linked =
                linked.get(node).is_some_and(|link| link.incarnation == publisher.incarnation);
            if !is_linked {
                left.push_back((now, publisher.incarnation));
            }
            is_linked
        });
        while left
            .front()
            .is_some_and(|(since, _)| now.saturating_since(*since) >= DISCONNECTED_TTL)
        {
            let Some((_, incarnation)) = left.pop_front() else { break };
            let is_back = linked.values().any(|link| link.incarnation == incarnation);
            if !is_back && !left.iter().any(|(_, again)| *again == incarnation) {
                self.subscriptions.values_mut().for_each(|it| it.inbox.forget(incarnation));
            }
        }
        for (node, link) in linked {
            self.publishers.entry(node.clone()).or_insert_with(|| Publisher {
                incarnation: link.incarnation,
                known: 0,
                is_updating: false,
                has_rejoined: false,
                retry_at: None,
                refusal: None,
                reports: BTreeSet::new(),
                report_at: None,
            });
        }
    }

    /// Handles a join of `node`, or of any node if `None`. Updates in transit may have been lost,
    /// so the node gets the full list again.
    pub(super) fn joined(&mut self, node: Option<&NodeId>) {
        for (known, publisher) in &mut self.publishers {
            if node.is_none_or(|node| node == known) {
                (publisher.known, publisher.has_rejoined) = (0, publisher.is_updating);
            }
        }
    }

    /// The next update that is due. The caller reports the response with
    /// [`answered`](Self::answered).
    pub(super) fn poll_update(&mut self, now: Time) -> Option<Update> {
        let revision = self.revision;
        let (node, publisher) = self
            .publishers
            .iter_mut()
            .find(|(_, publisher)| publisher.due(revision).is_some_and(|due| due <= now))?;
        publisher.is_updating = true;
        (publisher.retry_at, publisher.report_at) = (None, None);
        let reports = std::mem::take(&mut publisher.reports);
        let (node, incarnation, known) = (node.clone(), publisher.incarnation, publisher.known);
        let interest = self.interest(incarnation, known, &reports);
        Some(Update { node, incarnation, interest })
    }

    fn interest(
        &mut self,
        incarnation: Incarnation,
        known: u64,
        reports: &BTreeSet<u64>,
    ) -> Interest {
        let base = if known < self.removed_since { 0 } else { known };
        let wanted = self.subscriptions.range(base + 1..);
        let added =
            wanted.map(|(id, subscription)| subscription.wanted(*id, incarnation)).collect();
        let removed = self.removed.iter().filter(|(revision, _)| *revision > base && base > 0);
        let removed = removed.map(|(_, id)| *id).collect();
        let reported: Vec<u64> = match base {
            0 => self.subscriptions.keys().copied().collect(),
            _ => reports.iter().copied().collect(),
        };
        let progress = reported.into_iter().filter_map(|id| {
            let inbox = &mut self.subscriptions.get_mut(&id)?.inbox;
            let progress = inbox.progress(incarnation)?;
            inbox.reported(incarnation, progress);
            Some(Progress { id, ..progress })
        });
        let progress = progress.collect();
        Interest { base, revision: self.revision, added, removed, progress, supports_bursts: true }
    }

    /// Handles a publisher's response to an update, or the error.
    pub(super) fn answered(&mut self, now: Time, update: &Update, answer: Result<Answer, String>) {
        let incarnation = update.incarnation;
        let publisher = self.publishers.get_mut(&update.node);
        let Some(publisher) = publisher.filter(|publisher| publisher.incarnation == incarnation)
        else {
            return;
        };
        publisher.is_updating = false;
        match answer {
            Ok(Answer::Known(counts)) => {
                let has_rejoined = std::mem::take(&mut publisher.has_rejoined);
                publisher.known = if has_rejoined { 0 } else { update.interest.revision };
                publisher.refusal = None;
                for (id, counts) in counts {
                    if let Some(subscription) = self.subscriptions.get_mut(&id) {
                        subscription.inbox.record_counts(now, incarnation, &update.node, counts);
                    }
                }
            }
            Ok(Answer::Unknown) => publisher.known = 0,
            Err(refusal) => {
                // The publisher may or may not have applied the update.
                publisher.known = 0;
                publisher.refusal = Some(refusal);
                publisher.retry_at = Some(now + RETRY_DELAY);
            }
        }
    }

    /// The linked publishers that have not confirmed a subscription, each with its last error, if
    /// any.
    pub(super) fn unaware(&self, id: u64) -> impl Iterator<Item = (&NodeId, Option<&str>)> {
        let unaware = self.publishers.iter().filter(move |(_, publisher)| publisher.known < id);
        unaware.map(|(node, publisher)| (node, publisher.refusal.as_deref()))
    }

    // ---- time ------------------------------------------------------------------------------

    /// Declares overdue messages lost; returns the affected subscriptions.
    pub(super) fn handle_timeout(&mut self, now: Time) -> Vec<u64> {
        let is_due = |inbox: &Inbox| inbox.poll_timeout().is_some_and(|due| due <= now);
        let due = self.subscriptions.iter().filter(|(_, subscription)| is_due(&subscription.inbox));
        let due: Vec<u64> = due.map(|(id, _)| *id).collect();
        for id in &due {
            if let Some(subscription) = self.subscriptions.get_mut(id) {
                subscription.inbox.handle_timeout(now);
            }
            self.note_progress(now, *id);
        }
        due
    }

    /// When [`handle_timeout`](Self::handle_timeout) or [`poll_update`](Self::poll_update) is next
    /// due.
    pub(super) fn poll_timeout(&mut self) -> Option<Time> {
        self.soonest = None;
        let inboxes = self.subscriptions.values().filter_map(|it| it.inbox.poll_timeout()).min();
        let updates = self.publishers.values().filter_map(|it| it.due(self.revision)).min();
        earliest(inboxes, updates)
    }

    /// Whether work became due before `time` since the last [`poll_timeout`](Self::poll_timeout).
    pub(super) fn is_due_before(&self, time: Option<Time>) -> bool {
        self.soonest.is_some_and(|soonest| time.is_none_or(|time| soonest < time))
    }
}

impl Publisher {
    /// When the next update to this publisher is due, if any.
    fn due(&self, revision: u64) -> Option<Time> {
        let at = if self.known < revision { Some(Time::ZERO) } else { self.report_at }?;
        (!self.is_updating).then(|| at.max(self.retry_at.unwrap_or(at)))
    }
}

impl Subscription {
    fn wanted(&self, id: u64, incarnation: Incarnation) -> Wanted {
        let options = &self.options;
        let wait = match options.on_slow {
            OnSlow::Block(wait) => wait.max(Duration::from_millis(1)),
            OnSlow::DropOldest | OnSlow::Fail | OnSlow::KeepLatest => Duration::ZERO,
        };
        Wanted {
            id,
            pattern: options.pattern.clone(),
            group: options.group.clone(),
            echo: options.echo,
            wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
            messages_max: u32::try_from(options.messages_max).unwrap_or(u32::MAX),
            bytes_max: options.bytes_max as u64,
            counts: self.inbox.counts(incarnation),
        }
    }
}

#[cfg(test)]
mod tests;
