//! The subscribing side of a node: its subscriptions, and what each publisher knows of them.
//!
//! A publisher is told everything when it joins, and the differences afterwards. It confirms each revision,
//! one at a time, so that the node knows who does not know of a subscription yet. The same requests say how
//! far the subscriber has come.
//!
//! Pure: time enters as `now`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter::repeat_n;
use std::time::Duration;

use super::inbox::{Inbox, OnSlow};
use super::message::{Loss, Message};
use super::publisher::{Link, SUBSCRIPTIONS_MAX};
use super::wire::{Answer, Content, Counts, Envelope, Interest, Progress, Wanted};
use crate::id::{Incarnation, NodeId};
use crate::time::{Time, earliest};

/// Removed subscriptions that are remembered. Publishers that know less are told everything.
const REMOVED_MAX: usize = 1_000;
/// How long a publisher that has refused or not answered is left alone.
const REST: Duration = Duration::from_millis(200);
/// How long a publisher that has lost its link is remembered: longer than it remembers us, so that it never
/// counts messages of which we know nothing.
const AWAY_MAX: Duration = Duration::from_secs(900);
/// How long a report may wait for others, unless a publisher waits for it.
const REPORT_DELAY: Duration = Duration::from_millis(50);

/// See the [module](self).
#[derive(Debug, Default)]
pub(super) struct Subscriber {
    /// By id, which is also the revision with which a subscription was added.
    subscriptions: BTreeMap<u64, Subscription>,
    revision: u64,
    /// The last subscriptions that ended, with the revisions.
    removed: VecDeque<(u64, u64)>,
    /// Publishers that know less than this revision lack a subscription that ended.
    removed_since: u64,
    publishers: BTreeMap<NodeId, Publisher>,
    /// Publishers that lost their link, and when; they may come back and go on.
    left: VecDeque<(Time, Incarnation)>,
    /// The earliest time at which something has to be done, as far as it arose since the last
    /// [`poll_timeout`](Self::poll_timeout).
    soonest: Option<Time>,
}

/// What a program has asked for.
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
    life: Incarnation,
    /// The revision that it has confirmed.
    known: u64,
    /// It has not answered the last request.
    is_asked: bool,
    /// Its link has joined again since then.
    has_rejoined: bool,
    rests_until: Option<Time>,
    /// Why it does not know the present revision.
    refusal: Option<String>,
    /// Subscriptions of which it should hear, and by when.
    reports: BTreeSet<u64>,
    report_at: Option<Time>,
}

/// What one publisher is to be told.
#[derive(Debug)]
pub(super) struct Question {
    pub(super) node: NodeId,
    pub(super) life: Incarnation,
    pub(super) interest: Interest,
}

impl Subscriber {
    // ---- subscriptions ---------------------------------------------------------------------

    /// Adds a subscription, and returns its id; none if there are too many.
    pub(super) fn subscribe(&mut self, options: Options) -> Option<u64> {
        if self.subscriptions.len() >= SUBSCRIPTIONS_MAX {
            return None;
        }
        self.revision += 1;
        let inbox = Inbox::new(options.on_slow, options.messages_max, options.bytes_max);
        self.subscriptions.insert(self.revision, Subscription { options, inbox });
        Some(self.revision)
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

    /// Whether nothing will come for a subscription any more.
    pub(super) fn has_ended(&self, id: u64) -> bool {
        self.subscriptions.get(&id).is_none_or(|subscription| subscription.inbox.has_ended())
    }

    // ---- messages --------------------------------------------------------------------------

    /// Takes messages; returns the subscriptions that got them.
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

    /// Plans the reports that a change of a subscription calls for.
    fn note_progress(&mut self, now: Time, id: u64) {
        let Some(Subscription { inbox, .. }) = self.subscriptions.get_mut(&id) else { return };
        for (node, life) in inbox.take_changed() {
            let publisher = self.publishers.get_mut(&node);
            let Some(publisher) = publisher.filter(|publisher| publisher.life == life) else {
                continue;
            };
            let delay = if inbox.is_urgent(life) { Duration::ZERO } else { REPORT_DELAY };
            publisher.reports.insert(id);
            publisher.report_at = earliest(publisher.report_at, Some(now + delay));
            self.soonest = earliest(self.soonest, publisher.due(self.revision));
        }
    }

    // ---- publishers ------------------------------------------------------------------------

    /// Takes the nodes that are linked, with their incarnations.
    pub(super) fn linked(&mut self, now: Time, linked: &BTreeMap<NodeId, Link>) {
        let left = &mut self.left;
        self.publishers.retain(|node, publisher| {
            let is_linked = linked.get(node).is_some_and(|link| link.life == publisher.life);
            if !is_linked {
                left.push_back((now, publisher.life));
            }
            is_linked
        });
        while left.front().is_some_and(|(since, _)| now.saturating_since(*since) >= AWAY_MAX) {
            let Some((_, life)) = left.pop_front() else { break };
            let is_back = linked.values().any(|link| link.life == life);
            if !is_back && !left.iter().any(|(_, again)| *again == life) {
                self.subscriptions.values_mut().for_each(|it| it.inbox.forget(life));
            }
        }
        for (node, link) in linked {
            self.publishers.entry(node.clone()).or_insert_with(|| Publisher {
                life: link.life,
                known: 0,
                is_asked: false,
                has_rejoined: false,
                rests_until: None,
                refusal: None,
                reports: BTreeSet::new(),
                report_at: None,
            });
        }
    }

    /// A link to a node has joined, or any may have: what was on its way may be lost, so the node is told
    /// everything again.
    pub(super) fn joined(&mut self, node: Option<&NodeId>) {
        for (known, publisher) in &mut self.publishers {
            if node.is_none_or(|node| node == known) {
                (publisher.known, publisher.has_rejoined) = (0, publisher.is_asked);
            }
        }
    }

    /// The next publisher that has to be told something. The caller reports what it
    /// [answers](Self::answered).
    pub(super) fn poll_question(&mut self, now: Time) -> Option<Question> {
        let revision = self.revision;
        let (node, publisher) = self
            .publishers
            .iter_mut()
            .find(|(_, publisher)| publisher.due(revision).is_some_and(|due| due <= now))?;
        publisher.is_asked = true;
        (publisher.rests_until, publisher.report_at) = (None, None);
        let reports = std::mem::take(&mut publisher.reports);
        let (node, life, known) = (node.clone(), publisher.life, publisher.known);
        let interest = self.interest(life, known, &reports);
        Some(Question { node, life, interest })
    }

    fn interest(&mut self, life: Incarnation, known: u64, reports: &BTreeSet<u64>) -> Interest {
        let base = if known < self.removed_since { 0 } else { known };
        let wanted = self.subscriptions.range(base + 1..);
        let added = wanted.map(|(id, subscription)| subscription.wanted(*id, life)).collect();
        let removed = self.removed.iter().filter(|(revision, _)| *revision > base && base > 0);
        let removed = removed.map(|(_, id)| *id).collect();
        let reported: Vec<u64> = match base {
            0 => self.subscriptions.keys().copied().collect(),
            _ => reports.iter().copied().collect(),
        };
        let progress = reported.into_iter().filter_map(|id| {
            let inbox = &mut self.subscriptions.get_mut(&id)?.inbox;
            let progress = inbox.progress(life)?;
            inbox.reported(life, progress);
            Some(Progress { id, ..progress })
        });
        let progress = progress.collect();
        Interest { base, revision: self.revision, added, removed, progress, takes_bursts: true }
    }

    /// Takes the answer of a publisher to what it was told, or why there is none.
    pub(super) fn answered(
        &mut self,
        now: Time,
        question: &Question,
        answer: Result<Answer, String>,
    ) {
        let life = question.life;
        let publisher = self.publishers.get_mut(&question.node);
        let Some(publisher) = publisher.filter(|publisher| publisher.life == life) else { return };
        publisher.is_asked = false;
        match answer {
            Ok(Answer::Known(counts)) => {
                let has_rejoined = std::mem::take(&mut publisher.has_rejoined);
                publisher.known = if has_rejoined { 0 } else { question.interest.revision };
                publisher.refusal = None;
                for (id, counts) in counts {
                    if let Some(subscription) = self.subscriptions.get_mut(&id) {
                        subscription.inbox.told(now, life, &question.node, counts);
                    }
                }
            }
            Ok(Answer::Unknown) => publisher.known = 0,
            Err(refusal) => {
                // It may have taken it or not.
                publisher.known = 0;
                publisher.refusal = Some(refusal);
                publisher.rests_until = Some(now + REST);
            }
        }
    }

    /// The linked publishers that do not know of a subscription, each with its reason if it has one.
    pub(super) fn unaware(&self, id: u64) -> impl Iterator<Item = (&NodeId, Option<&str>)> {
        let unaware = self.publishers.iter().filter(move |(_, publisher)| publisher.known < id);
        unaware.map(|(node, publisher)| (node, publisher.refusal.as_deref()))
    }

    // ---- time ------------------------------------------------------------------------------

    /// Gives up messages that have not come in time; returns the subscriptions that this concerns.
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

    /// When [`handle_timeout`](Self::handle_timeout) or [`poll_question`](Self::poll_question) has something
    /// to do next.
    pub(super) fn poll_timeout(&mut self) -> Option<Time> {
        self.soonest = None;
        let inboxes = self.subscriptions.values().filter_map(|it| it.inbox.poll_timeout()).min();
        let questions = self.publishers.values().filter_map(|it| it.due(self.revision)).min();
        earliest(inboxes, questions)
    }

    /// Whether there has to be done something before this time that was not known at the last
    /// [`poll_timeout`](Self::poll_timeout).
    pub(super) fn is_due_before(&self, time: Option<Time>) -> bool {
        self.soonest.is_some_and(|soonest| time.is_none_or(|time| soonest < time))
    }
}

impl Publisher {
    /// When it has to be told something, if it has.
    fn due(&self, revision: u64) -> Option<Time> {
        let at = if self.known < revision { Some(Time::ZERO) } else { self.report_at }?;
        (!self.is_asked).then(|| at.max(self.rests_until.unwrap_or(at)))
    }
}

impl Subscription {
    fn wanted(&self, id: u64, life: Incarnation) -> Wanted {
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
            counts: self.inbox.counts(life),
        }
    }
}

#[cfg(test)]
mod tests;
