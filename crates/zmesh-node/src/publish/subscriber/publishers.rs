//! A subscriber's view of its publishers: what each has confirmed, and which have vanished.
//!
//! Counts cannot reveal every loss. A subscription is notified of a possible gap if a publisher
//!
//! - had messages for it, and then left without its final counts and did not return promptly;
//! - has given this node up or forgotten it, and so could not name it to new publishers;
//! - has started and published while this node was cut off; or
//! - confirms a pattern late, and has published since the pattern was established.
//!
//! Pure: time enters as `now`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use zmesh_base::{Incarnation, NodeId, SmallMap, Time, earliest};

use super::{CountedMessages, InterestUpdate, PATTERNS_PER_TIMEOUT, Subscriber};
use crate::publish::inbox::PublisherFeed;
use crate::publish::publisher::LinkedNode;
use crate::publish::wire::{
    Acknowledgement, Answer, Continuity, Interest, PublishEnvelope, ReadProgress, SentCounts,
    TickPosition,
};

/// The delay before retrying a publisher that refused or did not respond. It grows to a tenth of
/// the time since the first failure.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// How long a publisher may take to answer an update. The previous one may still be on its way, so
/// this grows to four times the time since the first that is unanswered.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(2);
const UPDATE_TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// How long a publisher may take to reconnect before a possible gap is reported.
const RETURN_GRACE: Duration = Duration::from_secs(2);
/// How long a node that was cut off may take to meet the publishers that have started meanwhile.
const REJOIN_TIME: Duration = Duration::from_secs(5);
/// How long a disconnected publisher is remembered at least. This is longer than a publisher
/// remembers a subscriber, so that its counts never refer to state that we have dropped.
const DISCONNECTED_TTL: Duration = Duration::from_secs(900);
/// How many disconnected publishers are remembered beyond that time.
const DEPARTED_KEPT: usize = 256;
/// The most progress reports in one update. The next update has the rest.
const REPORTS_MAX: usize = 4_096;

/// A node that may publish.
#[derive(Debug)]
pub(super) struct RemotePublisher {
    pub(super) incarnation: Incarnation,
    /// Whether it has had a link. Its ticks can arrive before that, or after a pause instead of it.
    has_linked: bool,
    /// The number up to which its ticks have arrived, or will never arrive.
    received: u64,
    /// The subscription revision that this publisher is known to have.
    pub(super) known: u64,
    /// The highest revision that it has ever confirmed. Patterns that were established before it
    /// first linked count as confirmed: it holds its messages back until it has them.
    confirmed: u64,
    /// See [`Continuity::epoch`]; `None` for a publisher that sends no final counts either.
    epoch: Option<u64>,
    /// When the oldest update without a response was sent.
    unanswered: Option<Time>,
    /// Whether an update to this publisher is in flight.
    is_updating: bool,
    /// Whether the publisher's link has rejoined since the in-flight update was sent.
    has_rejoined: bool,
    /// Whether every message is accounted for, because the publisher has stopped in order.
    has_finished: bool,
    /// See [`Acknowledgement::losses`].
    losses: u64,
    /// See [`Continuity::absences`].
    absences: u64,
    retry_at: Option<Time>,
    /// Why the last update to this publisher failed.
    refusal: Option<String>,
    /// The patterns whose progress must be reported to this publisher by `report_at`.
    pub(super) reports: BTreeSet<u64>,
    pub(super) report_at: Option<Time>,
}

/// Publishers that lost their link; they may reconnect and resume.
#[derive(Debug, Default)]
pub(super) struct Departed {
    /// Each publisher, when it left, and its name.
    records: BTreeMap<Incarnation, (Time, NodeId, RemotePublisher)>,
    /// The departures within the [`RETURN_GRACE`], oldest first, including those that were undone.
    recent: VecDeque<(Time, Incarnation)>,
    /// The earlier departures.
    earlier: VecDeque<(Time, Incarnation)>,
    /// When one last returned, which shows that this node may have been cut off.
    returned: Option<Time>,
}

impl Subscriber {
    /// Updates the set of linked nodes and their incarnations.
    pub(in crate::publish) fn linked(&mut self, now: Time, linked: &SmallMap<NodeId, LinkedNode>) {
        let gone = self.publishers.iter().filter(|(node, publisher)| {
            linked.get(*node).is_none_or(|link| link.incarnation != publisher.incarnation)
        });
        for node in gone.map(|(node, _)| node.clone()).collect::<Vec<_>>() {
            let Some(publisher) = self.publishers.remove(&node) else { continue };
            self.departed.recent.push_back((now, publisher.incarnation));
            self.departed.records.insert(publisher.incarnation, (now, node, publisher));
        }
        for (node, &LinkedNode { incarnation, is_idle, .. }) in linked {
            // A node that has had the subscriptions relies on them, so it keeps getting their
            // changes.
            if is_idle && !self.departed.records.contains_key(&incarnation) {
                continue;
            }
            self.publishers.entry(node.clone()).or_insert_with(|| {
                let before = self.departed.records.remove(&incarnation);
                let before = before.filter(|(_, name, _)| name == node).map(|(.., it)| it);
                let mut publisher =
                    before.unwrap_or_else(|| RemotePublisher::new(incarnation, self.established));
                if std::mem::replace(&mut publisher.has_linked, true) {
                    self.departed.returned = Some(now);
                }
                publisher.relink();
                publisher
            });
        }
    }

    /// Whether a linked node is sent the subscriptions.
    pub(in crate::publish) fn registers_with(&self, node: &NodeId) -> bool {
        self.publishers.contains_key(node)
    }

    /// Handles a join of `node`, or of any node if `None`. Updates in transit may have been lost,
    /// so the node gets the full list again.
    pub(in crate::publish) fn joined(&mut self, node: Option<&NodeId>) {
        let publishers = match node {
            Some(node) => self.publishers.range_mut::<NodeId, _>(node..=node),
            None => self.publishers.range_mut::<NodeId, _>(..),
        };
        for (_, publisher) in publishers {
            publisher.known = 0;
            publisher.has_rejoined = publisher.is_updating;
            publisher.unanswered = None;
            publisher.retry_at = None;
        }
    }

    /// The publishers that came and went during an absence are unknown, so the gap has the node's
    /// `own` name. All peers report the same absence at about the same time.
    fn report_absence(&mut self, now: Time, own: &NodeId) {
        if self.gap_reported.is_some_and(|at| now < at + RETURN_GRACE) {
            return;
        }
        self.gap_reported = Some(now);
        self.departed.returned = Some(now);
        for (id, subscription) in &mut self.subscriptions {
            subscription.inbox.push_gap(own);
            self.woken.push(*id);
        }
    }

    /// Handles the goodbye of a link, which is all that a publisher without final counts sends.
    pub(in crate::publish) fn said_goodbye(&mut self, node: &NodeId, incarnation: Incarnation) {
        if let Some(publisher) = self.publisher_mut(node, incarnation) {
            publisher.has_finished |= publisher.epoch.is_none();
        }
    }

    /// Handles the final counts of a publisher that stops. Returns the subscriptions that they concern.
    pub(in crate::publish) fn finished(
        &mut self,
        now: Time,
        node: &NodeId,
        envelope: PublishEnvelope,
    ) -> Vec<u64> {
        let Some(publisher) = self.publisher_mut(node, envelope.origin) else { return Vec::new() };
        publisher.has_finished = true;
        // If nothing has come from it, its counts may be for an earlier incarnation of this node.
        if publisher.epoch.is_some() || publisher.received > 0 {
            let counted = CountedMessages::Settled;
            self.record_counts(now, node, envelope.origin, envelope.targets, counted);
        }
        self.take_woken()
    }

    /// Whether a tick is the next of its stream. Any other has arrived before, or will be repeated.
    pub(super) fn takes_tick(
        &mut self,
        now: Time,
        node: &NodeId,
        incarnation: Incarnation,
        position: TickPosition,
    ) -> bool {
        if self.publisher_mut(node, incarnation).is_none() && !self.subscriptions.is_empty() {
            let publisher = RemotePublisher::new(incarnation, self.established);
            self.departed
                .records
                .entry(incarnation)
                .or_insert_with(|| (now, node.clone(), publisher));
            self.departed.recent.push_back((now, incarnation));
            self.soonest = earliest(self.soonest, self.departed.poll_timeout());
        }
        let Some(publisher) = self.publisher_mut(node, incarnation) else { return false };
        let received = publisher.received.max(position.floor);
        let is_next = position.number.checked_sub(1) == Some(received);
        publisher.received = received + u64::from(is_next);
        is_next
    }

    pub(super) fn count_loss(&mut self, node: &NodeId, incarnation: Incarnation) {
        if let Some(publisher) = self.publisher_mut(node, incarnation) {
            publisher.losses += 1;
        }
    }

    /// The reply to a publisher that asks what has arrived of its ticks up to `sent`.
    pub(in crate::publish) fn acknowledge(
        &mut self,
        node: &NodeId,
        incarnation: Incarnation,
        sent: TickPosition,
    ) -> Acknowledgement {
        let Some(publisher) = self.publisher_mut(node, incarnation) else {
            // Nothing has arrived. Without subscriptions, nothing needs to be repeated either.
            let received = if self.subscriptions.is_empty() { sent.number } else { sent.floor };
            return Acknowledgement { received, ..Acknowledgement::default() };
        };
        publisher.received = publisher.received.max(sent.floor);
        Acknowledgement { losses: publisher.losses, received: publisher.received, bytes_max: None }
    }

    fn publisher_mut(
        &mut self,
        node: &NodeId,
        incarnation: Incarnation,
    ) -> Option<&mut RemotePublisher> {
        let linked = self.publishers.get_mut(node).filter(|it| it.incarnation == incarnation);
        linked.or_else(|| {
            let (_, name, publisher) = self.departed.records.get_mut(&incarnation)?;
            (name == node).then_some(publisher)
        })
    }

    /// Reports the publishers that have not returned, and forgets the oldest.
    pub(in crate::publish) fn report_vanished(&mut self, now: Time) {
        let Departed { records, recent, earlier, .. } = &mut self.departed;
        while let Some(&(left, incarnation)) = recent.front()
            && now >= left + RETURN_GRACE
        {
            recent.pop_front();
            let record = records.get(&incarnation).filter(|(since, ..)| *since == left);
            let Some((_, node, publisher)) = record else { continue };
            earlier.push_back((left, incarnation));
            for (id, subscription) in &mut self.subscriptions {
                subscription.inbox.stop_expecting(incarnation);
                if !publisher.has_finished && subscription.inbox.has_heard(incarnation) {
                    subscription.inbox.push_gap(node);
                    self.woken.push(*id);
                }
            }
        }
        while let Some(&(left, incarnation)) = earlier.front()
            && earlier.len() > DEPARTED_KEPT
            && now >= left + DISCONNECTED_TTL
        {
            earlier.pop_front();
            if records.get(&incarnation).is_some_and(|(since, ..)| *since == left) {
                records.remove(&incarnation);
                for subscription in self.subscriptions.values_mut() {
                    subscription.inbox.forget(|feed| feed.publisher == incarnation);
                }
            }
        }
    }

    // ---- updates ---------------------------------------------------------------------------

    /// The next update that is due. The caller reports the response with
    /// [`answered`](Self::answered).
    pub(in crate::publish) fn poll_update(&mut self, now: Time) -> Option<InterestUpdate> {
        let revision = self.journal.revision();
        let (node, publisher) = self
            .publishers
            .iter_mut()
            .find(|(_, publisher)| publisher.due(revision).is_some_and(|due| due <= now))?;
        publisher.is_updating = true;
        let unanswered = now.saturating_since(*publisher.unanswered.get_or_insert(now));
        publisher.retry_at = None;
        publisher.report_at = None;
        let mut reports = std::mem::take(&mut publisher.reports);
        let node = node.clone();
        let incarnation = publisher.incarnation;
        let known = publisher.known;
        let interest = Interest {
            losses: publisher.losses,
            ..self.interest(incarnation, known, &mut reports)
        };
        if let Some(publisher) = self.publishers.get_mut(&node).filter(|_| !reports.is_empty()) {
            publisher.reports = reports;
            publisher.report_at = Some(now);
        }
        let periods = u32::try_from(interest.added.len() / PATTERNS_PER_TIMEOUT + 1).unwrap_or(1);
        let timeout = (UPDATE_TIMEOUT * periods).max((unanswered * 4).min(UPDATE_TIMEOUT_MAX));
        Some(InterestUpdate { node, incarnation, interest, timeout })
    }

    fn interest(
        &mut self,
        publisher: Incarnation,
        known: u64,
        reports: &mut BTreeSet<u64>,
    ) -> Interest {
        let (base, removed) = self.journal.since(known);
        let added = self.patterns.range(base + 1..);
        let added = added
            .filter_map(|(&id, it)| self.wanted(PublisherFeed { publisher, id }, it))
            .collect();
        if base == 0 {
            reports.extend(self.patterns.keys());
        }
        let progress = std::iter::from_fn(|| reports.pop_first()).filter_map(|id| {
            let subscription = self.patterns.get(&id)?.subscription;
            let inbox = &mut self.subscriptions.get_mut(&subscription)?.inbox;
            let progress = inbox.progress(PublisherFeed { publisher, id })?;
            inbox.reported(PublisherFeed { publisher, id }, progress);
            Some(ReadProgress { id, ..progress })
        });
        let progress = progress.take(REPORTS_MAX).collect();
        Interest {
            base,
            revision: self.journal.revision(),
            added,
            removed,
            progress,
            supports_bursts: true,
            losses: 0,
        }
    }

    /// Handles a publisher's response to an update, or the error.
    pub(in crate::publish) fn answered(
        &mut self,
        now: Time,
        own: &NodeId,
        update: &InterestUpdate,
        answer: Result<Answer, String>,
    ) {
        let publisher = self.publishers.get_mut(&update.node);
        let Some(publisher) = publisher.filter(|it| it.incarnation == update.incarnation) else {
            return;
        };
        publisher.is_updating = false;
        match answer {
            Ok(Answer::Known(counts, continuity)) => {
                let has_rejoined = std::mem::take(&mut publisher.has_rejoined);
                publisher.known = if has_rejoined { 0 } else { update.interest.revision };
                publisher.refusal = None;
                publisher.unanswered = None;
                let Continuity { absences, is_late, .. } = continuity.unwrap_or_default();
                let has_returned = self.departed.returned.is_some_and(|at| now < at + REJOIN_TIME);
                let has_counted = counts.iter().any(|(_, it)| *it != SentCounts::default());
                let was_unaware = is_late || has_returned && continuity.is_some() && !has_counted;
                if was_unaware && publisher.epoch.is_none() {
                    publisher.confirmed = 0;
                }
                if std::mem::replace(&mut publisher.absences, absences) < absences {
                    self.report_absence(now, own);
                }
                let counted = CountedMessages::InTransit;
                self.record_counts(now, &update.node, update.incarnation, counts, counted);
                self.report_uncounted(now, update, continuity);
            }
            Ok(Answer::Unknown) => publisher.known = 0,
            Err(refusal) => {
                // The publisher may or may not have applied the update.
                publisher.known = 0;
                publisher.refusal = Some(refusal);
                let failing = now.saturating_since(publisher.unanswered.unwrap_or(now));
                publisher.retry_at = Some(now + (failing / 10).clamp(RETRY_DELAY, RETRY_DELAY_MAX));
            }
        }
    }

    /// Reports a possible gap for each confirmed pattern that the publisher lacked while it
    /// published.
    fn report_uncounted(
        &mut self,
        now: Time,
        update: &InterestUpdate,
        continuity: Option<Continuity>,
    ) {
        let Some(publisher) = self.publishers.get_mut(&update.node) else { return };
        let epoch = continuity.map(|it| it.epoch);
        let had_forgotten = publisher.epoch.is_some() && publisher.epoch != epoch;
        let confirmed = publisher.confirmed;
        publisher.epoch = epoch;
        publisher.confirmed = confirmed.max(update.interest.revision);
        // A publisher that does not report its idle time may have published at any time.
        let idle = continuity.map_or(Some(Duration::ZERO), |it| it.idle);
        let mut affected = BTreeSet::new();
        for wanted in &update.interest.added {
            let Some(registered) = self.patterns.get(&wanted.id) else { continue };
            let Some(since) = registered.established else { continue };
            let is_late = wanted.id > confirmed
                && idle.is_some_and(|idle| idle <= now.saturating_since(since));
            if had_forgotten || is_late {
                affected.insert(registered.subscription);
            }
        }
        for id in affected {
            if let Some(subscription) = self.subscriptions.get_mut(&id) {
                subscription.inbox.push_gap(&update.node);
                self.woken.push(id);
            }
        }
    }

    /// The linked publishers that have not confirmed a revision, each with its last error, if any.
    pub(in crate::publish) fn unaware(
        &self,
        revision: u64,
    ) -> impl Iterator<Item = (&NodeId, Option<&str>)> {
        let unaware = self.publishers.iter().filter(move |(_, it)| it.known < revision);
        unaware.map(|(node, publisher)| (node, publisher.refusal.as_deref()))
    }

    /// Until when to wait for the publishers to confirm a revision that was made at `began`. Each
    /// has `timeout` to respond, so one that was already silent before is not waited for again.
    pub(in crate::publish) fn awaited_until(
        &self,
        revision: u64,
        began: Time,
        timeout: Duration,
    ) -> Option<Time> {
        let unaware = self.publishers.values().filter(|publisher| publisher.known < revision);
        unaware.map(|it| it.unanswered.map_or(began, |since| since.min(began)) + timeout).max()
    }
}

impl RemotePublisher {
    fn new(incarnation: Incarnation, confirmed: u64) -> Self {
        Self {
            incarnation,
            has_linked: false,
            received: 0,
            known: 0,
            confirmed,
            epoch: None,
            unanswered: None,
            is_updating: false,
            has_rejoined: false,
            has_finished: false,
            losses: 0,
            absences: 0,
            retry_at: None,
            refusal: None,
            reports: BTreeSet::new(),
            report_at: None,
        }
    }

    /// Forgets the updates of an earlier link.
    fn relink(&mut self) {
        let Self { incarnation, has_linked, received, confirmed, epoch, losses, absences, .. } =
            *self;
        // A relay may still offer a publisher that has sent its final counts.
        let has_finished = self.has_finished && (epoch.is_some() || received > 0);
        let new = Self::new(incarnation, confirmed);
        *self = Self { has_linked, received, epoch, has_finished, losses, absences, ..new };
    }

    /// When the next update to this publisher is due, if any.
    pub(super) fn due(&self, revision: u64) -> Option<Time> {
        let at = if self.known < revision { Some(Time::ZERO) } else { self.report_at }?;
        (!self.is_updating).then(|| at.max(self.retry_at.unwrap_or(at)))
    }
}

impl Departed {
    /// When the next publisher's grace period ends.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.recent.front().map(|(left, _)| *left + RETURN_GRACE)
    }
}
