//! The publishing side of a node: the subscriptions that it serves, and their message counts.
//!
//! ```text
//! publish ──offer──> the open batch ──seal──> a tick in each node's outbox ──send_ticks──> its link
//!              └──> a recipient without capacity stays open until it has some, or times out
//! ```
//!
//! Each node's messages stay in its [outbox] until it has acknowledged them, also while it has no
//! link. A queue group is treated as one recipient with several candidate subscriptions.
//!
//! Pure: time enters as `now`.
//!
//! Invariant: `index` has exactly the allowed subscriptions of all peers.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use zmesh_base::{Incarnation, NodeId, Time, earliest};
use zmesh_mesh::interest::index::Index;
use zmesh_mesh::message::distance::Distance;
use zmesh_mesh::rights::permissions::Principal;
use zmesh_protocol::access::{Denied, Verb};
use zmesh_protocol::pattern::{InvalidPattern, Pattern};

use super::counters::Publications;
use super::wire::{Answer, Continuity, Interest, ReadProgress, SentCounts, Wanted};

mod batch;
mod congestion;
mod delivery;
mod eviction;
mod expected;
mod flush;
mod groups;
mod outbox;
mod pool;
mod rights;
mod sealing;

use batch::{Batch, Mark};
pub(super) use batch::{Offered, Origin};
use delivery::Asking;
pub(super) use delivery::{AckFailure, AckRequest, OutgoingTick, SentTick};
use expected::ExpectedInterest;
pub(super) use flush::FlushOf;
use flush::IncompleteNodes;
use outbox::Outbox;
use pool::TickPool;
pub(super) use pool::pool_bytes;
use zmesh_base::limit::DISCONNECTED_SUBSCRIBER_TTL;
use zmesh_base::{SmallMap, SmallSet};

/// The maximum number of subscriptions of one node. Their list must also fit into one message.
pub const SUBSCRIPTIONS_MAX: usize = zmesh_base::limit::SUBSCRIPTIONS;
/// The maximum total number of subscriptions that one publisher serves.
pub const SUBSCRIPTIONS_SERVED_MAX: usize = zmesh_base::limit::SERVED_SUBSCRIPTIONS;
/// A node that returns this soon after its connection broke was not given up: a starting publisher
/// waits as long for its links.
const ABSENCE_MIN: Duration = Duration::from_secs(2);
/// A blocking subscription waits in the outbox only while that has less than one of this many parts
/// of the pool to send, so that its messages are not evicted.
const BLOCKING_PARTS: usize = 8;

/// Identifies a subscription by node and id.
type Key = (NodeId, u64);

/// The state machine of a node's publishing side.
#[derive(Debug, Default)]
pub(super) struct Publisher {
    peers: BTreeMap<NodeId, SubscribedNode>,
    /// Linked nodes whose subscriptions are expected.
    expected: BTreeMap<NodeId, ExpectedInterest>,
    /// When the subscribers could first know that this node publishes.
    announced: Time,
    index: Index<Key>,
    batch: Batch,
    /// The linked nodes that the access policy limits.
    restricted: SmallMap<NodeId, Principal>,
    denials: Vec<Denied>,
    /// The number of subscriptions of all peers.
    served: usize,
    /// Makes this publisher's order of a queue group's members differ from that of others.
    seed: u64,
    /// The number of [`SubscribedNode`] records ever created.
    epochs: u64,
    last_published: Option<Time>,
    incomplete: IncompleteNodes,
    /// The number of ticks ever created. A new stream starts after it, so a node that was forgotten
    /// never sees a number again.
    numbered: u64,
    /// The number of messages for which a subscription was chosen.
    turns: u64,
    pub(super) pool: TickPool,
    /// How long a linked node that acknowledges nothing is waited for.
    pub(super) stall_timeout: Duration,
    /// When an outbox next needs attention, and when the next round of requests begins.
    due: Option<Time>,
    round_at: Option<Time>,
    /// Whether a tick has found its link full since the last delivery.
    pub(super) awaits_capacity: bool,
    /// Only the publisher's fields are set.
    pub(super) totals: Publications,
}

/// A linked node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct LinkedNode {
    pub(super) incarnation: Incarnation,
    /// How many seconds its subscriptions may take; 0 if it never had any.
    pub(super) subscribes: u32,
    pub(super) distance: Distance,
    pub(super) takes_batches: bool,
    /// Whether it is behind a relay and has never published, so that it needs no subscriptions.
    pub(super) is_idle: bool,
}

#[derive(Debug)]
struct SubscribedNode {
    incarnation: Incarnation,
    /// See [`Continuity::epoch`].
    epoch: u64,
    revision: u64,
    /// If not, no tick is held or repeated either. That is so for this node itself, which loses none,
    /// and for a minimal client of the protocol, which may not expect duplicates.
    supports_bursts: bool,
    takes_batches: bool,
    distance: Distance,
    /// Whose rights the subscriptions were checked against.
    subscriber: Principal,
    /// When the link was lost.
    disconnected: Option<Time>,
    subscriptions: BTreeMap<u64, RemoteSubscription>,
    outbox: Outbox,
    asking: Asking,
    /// When it last acknowledged a tick, or had none to acknowledge.
    progressed: Time,
    /// The last [`Interest::losses`].
    losses: u64,
    /// How long flushes have waited during its absence, and until when.
    flush_waited: Duration,
    flushed: Time,
    /// From when its absence counts, until it has returned.
    given_up_at: Option<Time>,
    /// See [`Continuity`].
    absences: u64,
    is_late: bool,
}

#[derive(Debug)]
struct RemoteSubscription {
    pattern: Box<str>,
    prefix: Box<str>,
    group: Box<str>,
    echo: bool,
    is_allowed: bool,
    counts: SentCounts,
    progress: ReadProgress,
    credit: Option<Credit>,
    /// The publisher's count of turns when this subscription was last served.
    turn: u64,
    /// How many of the dropped messages its queue group missed while no member was connected.
    unclaimed: u64,
    /// How many of the messages that count as sent wait for its node to return.
    held: u64,
    mark: Mark,
}

/// The flow-control credit of a blocking subscription.
#[derive(Debug)]
struct Credit {
    wait: Duration,
    messages_max: usize,
    bytes_max: usize,
    /// The size of each message that was sent and not yet consumed.
    outstanding: VecDeque<usize>,
    bytes: usize,
    /// Whether a wait timed out and the subscriber has consumed nothing since. If so, the publisher
    /// does not wait again.
    stalled: bool,
}

/// The absent recipients for which a message is held. Work must not be done after its sender has
/// learnt that nobody got it, so this depends on the sender.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum HoldFor {
    /// The sender tries another destination.
    Nobody,
    /// Not for queue groups: the sender gets the count, and may publish the job again.
    Subscribers,
    /// For all if some recipient is present. Otherwise the request is refused, so nobody has lost it.
    AllIfHeard,
    /// The sender learns nothing.
    All,
}

/// A message that is being published.
#[derive(Debug)]
pub(super) struct OfferedMessage {
    began: Time,
    /// When it last had to wait.
    polled: Time,
    hold_for: HoldFor,
    bytes: usize,
    open: Vec<OpenRecipient>,
    /// The number of subscriptions to which the message was sent; a queue group counts as one.
    pub(super) sent: usize,
}

impl OfferedMessage {
    fn new(now: Time, hold_for: HoldFor, bytes: usize) -> Self {
        Self { began: now, polled: now, hold_for, bytes, open: Vec::new(), sent: 0 }
    }

    /// Starts its wait, which may be later than the start of its batch.
    pub(super) fn begin(&mut self, now: Time) {
        self.began = now;
        self.polled = now;
    }

    /// Whether no recipient is left to serve.
    pub(super) fn is_done(&self) -> bool {
        self.open.is_empty()
    }
}

/// A recipient that has not been sent the message yet: either a single subscription, or the
/// subscriptions of a queue group, of which one gets the message.
#[derive(Clone, Debug)]
struct OpenRecipient(Vec<Key>);

/// Why a publisher refuses an [`Interest`], a subscriber's update of its subscriptions.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error(transparent)]
    Pattern(#[from] InvalidPattern),
    #[error("subjects that start with '_' are reserved for the system")]
    System,
    #[error("a node may have {SUBSCRIPTIONS_MAX} subscriptions")]
    TooMany,
    #[error("this publisher serves {SUBSCRIPTIONS_SERVED_MAX} subscriptions already")]
    TooManyServed,
}

/// A subscription as its publisher sees it.
#[derive(Clone, Debug, Eq, PartialEq, serde::Serialize)]
#[non_exhaustive]
pub struct SubscriberView {
    /// The subscribing node.
    pub node: NodeId,
    /// The subject pattern.
    pub pattern: String,
    /// The queue group, if any.
    pub group: Option<String>,
    /// Whether the node is linked. If not, the subscription is dropped after five minutes.
    pub linked: bool,
    /// The number of messages sent to the subscription.
    pub sent: u64,
    /// The number of messages that the subscription missed: dropped because a queue was full, lost
    /// in transit, or dropped by a slow subscriber.
    pub lost: u64,
}

impl Publisher {
    pub(super) fn new(seed: u64) -> Self {
        Self { seed, ..Self::default() }
    }

    // ---- subscriptions ---------------------------------------------------------------------

    /// Updates the set of linked nodes.
    pub(super) fn linked(&mut self, now: Time, linked: &SmallMap<NodeId, LinkedNode>) {
        let mut gone = Vec::new();
        let announced = self.announced;
        let expect = |link| ExpectedInterest::new(now, announced, link, linked.len());
        self.expected.retain(|node, _| linked.contains_key(node));
        for (node, peer) in &mut self.peers {
            match linked.get(node) {
                Some(link) if link.incarnation == peer.incarnation => {
                    peer.distance = link.distance;
                    // The node's subscriptions may have changed while it was disconnected.
                    if peer.disconnected.is_some() {
                        peer.reconnect();
                        self.due = Some(now);
                        self.expected.insert(node.clone(), expect(link));
                    }
                }
                Some(_another) => gone.push(node.clone()),
                None => {
                    let since = *peer.disconnected.get_or_insert(now);
                    if now.saturating_since(since) >= DISCONNECTED_SUBSCRIBER_TTL {
                        gone.push(node.clone());
                    }
                }
            }
        }
        gone.iter().for_each(|node| self.forget(node));
        for (node, link) in linked.iter().filter(|(_, link)| link.subscribes > 0) {
            if !self.peers.contains_key(node) {
                self.expected.entry(node.clone()).or_insert_with(|| expect(link));
            }
        }
    }

    /// Records that this node has neither a link nor a route to `node` any more.
    pub(super) fn lost(&mut self, now: Time, node: &NodeId, was_silent: bool) {
        if let Some(peer) = self.peers.get_mut(node) {
            let at = if was_silent { now } else { now + ABSENCE_MIN };
            peer.given_up_at = earliest(peer.given_up_at, Some(at));
        }
    }

    pub(super) fn has_published(&self) -> bool {
        self.last_published.is_some()
    }

    /// Applies a node's subscription changes and progress reports.
    pub(super) fn apply(
        &mut self,
        now: Time,
        node: &NodeId,
        link: LinkedNode,
        interest: Interest,
    ) -> Result<Answer, Refusal> {
        let LinkedNode { incarnation, distance, takes_batches, .. } = link;
        let known = self.peers.get(node).filter(|peer| peer.incarnation == incarnation);
        if interest.base != 0 && known.is_none_or(|peer| peer.revision != interest.base) {
            return Ok(Answer::Unknown);
        }
        let is_late = self.expected.remove(node).is_some_and(|it| it.is_overtaken);
        let patterns = self.check(node, &interest)?;
        if known.is_none() {
            self.forget(node);
            self.epochs += 1;
        }
        let peer = self.peers.entry(node.clone()).or_insert_with(|| SubscribedNode {
            incarnation,
            epoch: self.epochs,
            revision: 0,
            supports_bursts: interest.supports_bursts,
            takes_batches,
            distance,
            subscriber: Principal::default(),
            disconnected: None,
            subscriptions: BTreeMap::new(),
            outbox: Outbox::after(self.numbered),
            asking: Asking::default(),
            progressed: now,
            losses: 0,
            flush_waited: Duration::ZERO,
            flushed: now,
            given_up_at: None,
            absences: 0,
            is_late,
        });
        peer.revision = interest.revision;
        peer.absences += u64::from(peer.given_up_at.take().is_some_and(|at| at <= now));
        if interest.base == 0 || peer.disconnected.is_some() {
            peer.reconnect();
            peer.ask_again();
            if !peer.outbox.is_settled() {
                self.due = Some(now);
            }
        }
        let removed = match interest.base {
            0 => {
                let listed = SmallSet::from_iter(interest.added.iter().map(|it| it.id));
                peer.subscriptions.keys().copied().filter(|id| !listed.contains(id)).collect()
            }
            _ => interest.removed,
        };
        let idle = self.last_published.map(|at| now.saturating_since(at));
        let SubscribedNode { epoch, absences, is_late, .. } = *peer;
        let continuity = Continuity { epoch, idle, absences, is_late };
        self.check_subscriptions(node);
        self.note_losses(node, interest.losses);
        // The final counts show a draining subscriber which messages are still in transit.
        let removed = removed.into_iter().filter_map(|id| Some((id, self.unsubscribe(node, id)?)));
        let mut counts: Vec<_> = removed.collect();
        let added = interest.added.into_iter().zip(patterns);
        counts.extend(added.map(|(wanted, pattern)| self.subscribe(node, wanted, pattern)));
        interest.progress.into_iter().for_each(|progress| self.progress(node, progress));
        Ok(Answer::Known(counts, Some(continuity)))
    }

    /// Checks the subscription limits, and returns the parsed patterns of the added subscriptions.
    fn check(&self, node: &NodeId, interest: &Interest) -> Result<Vec<Pattern>, Refusal> {
        let present = self.peers.get(node).map_or(0, |peer| peer.subscriptions.len());
        let kept = if interest.base == 0 { 0 } else { present };
        let added = interest.added.len();
        if (kept + added).saturating_sub(interest.removed.len()) > SUBSCRIPTIONS_MAX {
            return Err(Refusal::TooMany);
        }
        if self.served - (present - kept) + added > SUBSCRIPTIONS_SERVED_MAX {
            return Err(Refusal::TooManyServed);
        }
        let pattern = |wanted: &Wanted| {
            if wanted.pattern.starts_with('_') {
                Err(Refusal::System)
            } else {
                Ok(Pattern::new(&wanted.pattern)?)
            }
        };
        interest.added.iter().map(pattern).collect()
    }

    fn subscribe(&mut self, node: &NodeId, wanted: Wanted, pattern: Pattern) -> (u64, SentCounts) {
        let id = wanted.id;
        self.claim_losses(node, id);
        let Some(peer) = self.peers.get_mut(node) else { return (id, wanted.counts) };
        let known = peer.subscriptions.entry(id).or_insert_with(|| {
            self.served += 1;
            let checked = peer.subscriber.rights().check(Verb::Subscribe, pattern.as_str());
            let subscription = RemoteSubscription::new(wanted, checked.is_ok());
            match checked {
                Ok(()) => self.index.insert(pattern, (node.clone(), id)),
                Err(denied) => self.denials.push(denied),
            }
            subscription
        });
        (id, known.counts)
    }

    /// Removes a subscription, and returns its final counts.
    fn unsubscribe(&mut self, node: &NodeId, id: u64) -> Option<SentCounts> {
        let removed = self.peers.get_mut(node)?.subscriptions.remove(&id)?;
        self.served -= 1;
        self.index.remove(&removed.pattern, &(node.clone(), id));
        Some(removed.counts)
    }

    /// Removes the subscriptions of a node that stops, since it cannot return for its losses.
    pub(super) fn stopped(&mut self, node: &NodeId, incarnation: Incarnation) {
        if self.peers.get(node).is_some_and(|peer| peer.incarnation == incarnation) {
            self.unsubscribe_all(node);
        }
    }

    fn forget(&mut self, node: &NodeId) {
        if self.peers.get(node).is_some_and(|peer| peer.outbox.acknowledged() < peer.outbox.last())
        {
            self.incomplete.add(node);
        }
        self.unsubscribe_all(node);
        self.peers.remove(node);
    }

    fn unsubscribe_all(&mut self, node: &NodeId) {
        let Some(peer) = self.peers.get_mut(node) else { return };
        self.totals.dropped += peer.outbox.clear();
        for id in Vec::from_iter(peer.subscriptions.keys().copied()) {
            self.unsubscribe(node, id);
        }
    }

    fn progress(&mut self, node: &NodeId, progress: ReadProgress) {
        let peer = self.peers.get_mut(node);
        let known = peer.and_then(|peer| peer.subscriptions.get_mut(&progress.id));
        if let Some(known) = known {
            known.take(progress);
        }
    }

    // ---- messages --------------------------------------------------------------------------

    /// Whether [`offer`](Self::offer) would find a recipient, or has to wait.
    pub(super) fn has_recipients(
        &self,
        now: impl FnOnce() -> Time,
        from: &NodeId,
        subject: &str,
        is_skipped: impl Fn(u64) -> bool,
    ) -> bool {
        let mut others =
            self.index.matching(subject).filter(|it| it.0 != *from || !is_skipped(it.1));
        others.any(|key| self.subscription(key).is_some_and(|it| it.wants(subject)))
            || self.misses_subscriptions(now)
    }

    fn subscription(&self, key: &Key) -> Option<&RemoteSubscription> {
        self.peers.get(&key.0)?.subscriptions.get(&key.1)
    }

    /// The first of a recipient's candidates with capacity, and whether the message would wait in
    /// its outbox. A member of a queue group whose link takes the message now goes before all
    /// others.
    fn first_with_capacity(
        &self,
        candidates: &[Key],
        offer: &OfferedMessage,
    ) -> Option<(usize, bool)> {
        [false, true].into_iter().find_map(|is_held| {
            let has_capacity = |key| self.has_capacity(key, candidates, offer, is_held);
            Some((candidates.iter().position(has_capacity)?, is_held))
        })
    }

    /// Whether a message can be sent to a subscription now, or else whether it can be held in the
    /// outbox.
    fn has_capacity(
        &self,
        key: &Key,
        candidates: &[Key],
        offer: &OfferedMessage,
        is_held: bool,
    ) -> bool {
        let (node, id) = key;
        let Some(peer) = self.peers.get(node) else { return false };
        let Some(subscription) = peer.subscriptions.get(id).filter(|it| it.is_allowed) else {
            return false;
        };
        let credit = subscription.credit.as_ref();
        let may_hold = || match peer.disconnected {
            Some(_) => self.may_hold_for_absent(offer.hold_for, candidates),
            None => {
                credit.is_none()
                    || peer.outbox.unsent_bytes() < self.pool.bytes_max / BLOCKING_PARTS
            }
        };
        is_held == peer.is_holding()
            && credit.is_none_or(|it| it.has_capacity(offer.bytes))
            && self.congested_until(key, offer).is_none()
            && (!is_held || peer.supports_bursts && may_hold())
    }

    fn is_present(&self, key: &Key) -> bool {
        self.peers.get(&key.0).is_some_and(|it| it.disconnected.is_none())
    }

    /// Whether a message may wait for one of a recipient's `candidates` to return.
    fn may_hold_for_absent(&self, hold_for: HoldFor, candidates: &[Key]) -> bool {
        candidates.iter().all(|key| match hold_for {
            HoldFor::Nobody => false,
            HoldFor::Subscribers => self.subscription(key).is_some_and(|it| it.group.is_empty()),
            HoldFor::AllIfHeard | HoldFor::All => !self.is_present(key),
        })
    }

    /// Drops the message for recipients that are not worth a further wait. Returns the deadline
    /// for waiting on the remaining recipients, or `None` if the offer is done.
    pub(super) fn wait_until(&mut self, now: Time, offer: &mut OfferedMessage) -> Option<Time> {
        let mut until = None;
        let mut open = std::mem::take(&mut offer.open);
        open.retain(|OpenRecipient(candidates)| {
            if let Some(end) = self.await_acknowledgements(now, candidates, offer) {
                until = earliest(until, Some(end));
                return true;
            }
            let deadline = candidates.iter().filter_map(|key| self.deadline(key, offer)).max();
            let end = deadline.filter(|end| *end > now);
            if end.is_none() {
                self.count_drop(now, candidates, deadline.is_some());
            }
            until = earliest(until, end);
            end.is_some()
        });
        offer.open = open;
        offer.polled = now;
        until
    }

    /// Until when a message waits for capacity at a subscription; `None` if it does not.
    ///
    /// The wait for an absent node counts from the end of its link. A message that began after that
    /// waits neither for a queue group, nor if it comes from a port, whose other clients would stall.
    fn deadline(&self, key: &Key, offer: &OfferedMessage) -> Option<Time> {
        let subscription = self.subscription(key).filter(|it| it.is_allowed)?;
        let credit = subscription.credit.as_ref().filter(|it| !it.stalled)?;
        let since = self.peers.get(&key.0)?.disconnected.unwrap_or(offer.began + credit.wait);
        let waits_for_absent =
            offer.hold_for == HoldFor::Subscribers && subscription.group.is_empty();
        (offer.began < since || waits_for_absent).then(|| offer.began.min(since) + credit.wait)
    }

    /// Drops the message for all recipients that have not received it.
    pub(super) fn abandon(&mut self, now: Time, offer: &mut OfferedMessage) {
        for OpenRecipient(candidates) in std::mem::take(&mut offer.open) {
            self.count_drop(now, &candidates, false);
        }
    }

    /// The counts that a stopping publisher sends to each node for which it has had messages.
    pub(super) fn final_counts(&self) -> impl Iterator<Item = (&NodeId, Vec<(u64, SentCounts)>)> {
        self.peers.iter().filter(|(_, peer)| peer.supports_bursts).filter_map(|(node, peer)| {
            let counts = peer.subscriptions.iter().map(|(id, it)| (*id, it.counts));
            let counts: Vec<_> = counts.filter(|(_, it)| *it != SentCounts::default()).collect();
            (!counts.is_empty()).then_some((node, counts))
        })
    }

    /// Every allowed subscription, by node.
    pub(super) fn subscribers(&self) -> Vec<SubscriberView> {
        let all = self.peers.iter().flat_map(|(node, peer)| {
            let allowed = peer.subscriptions.values().filter(|it| it.is_allowed);
            allowed.map(move |subscription| (node, peer, subscription))
        });
        all.map(|(node, peer, subscription)| SubscriberView {
            node: node.clone(),
            pattern: subscription.pattern.to_string(),
            group: (!subscription.group.is_empty()).then(|| subscription.group.to_string()),
            linked: peer.disconnected.is_none(),
            sent: subscription.counts.sent - subscription.held,
            lost: subscription.counts.dropped + subscription.progress.lost + subscription.held,
        })
        .collect()
    }
}

/// When the ticks that wait in an outbox are tried again, unless a link has capacity earlier.
const REDELIVERY_DELAY: Duration = Duration::from_millis(5);

impl RemoteSubscription {
    fn new(wanted: Wanted, is_allowed: bool) -> Self {
        let credit = (wanted.wait_ms > 0).then(|| Credit {
            wait: Duration::from_millis(wanted.wait_ms.into()),
            messages_max: usize::try_from(wanted.messages_max).unwrap_or(usize::MAX).max(1),
            bytes_max: usize::try_from(wanted.bytes_max).unwrap_or(usize::MAX),
            outstanding: VecDeque::new(),
            bytes: 0,
            stalled: false,
        });
        let progress = ReadProgress { id: wanted.id, taken: wanted.counts.sent, lost: 0 };
        let Wanted { pattern, prefix, group, echo, counts, .. } = wanted;
        Self {
            pattern,
            prefix,
            group,
            echo,
            is_allowed,
            counts,
            progress,
            credit,
            turn: 0,
            unclaimed: 0,
            held: 0,
            mark: Mark::default(),
        }
    }

    /// Whether a subject that matches the pattern also has the prefix.
    fn wants(&self, subject: &str) -> bool {
        subject.starts_with(&*self.prefix)
    }

    fn take(&mut self, progress: ReadProgress) {
        // Ignore a stale report, or one about messages that were never sent.
        if progress.taken < self.progress.taken || progress.taken > self.counts.sent {
            return;
        }
        if let Some(credit) = &mut self.credit {
            for _ in self.progress.taken..progress.taken {
                credit.bytes -= credit.outstanding.pop_front().unwrap_or(0);
                credit.stalled = false;
            }
        }
        self.progress = progress;
    }
}

impl Credit {
    /// Whether a message of this size fits. One outstanding message is always allowed, however
    /// large.
    fn has_capacity(&self, bytes: usize) -> bool {
        let fits = self.bytes.saturating_add(bytes) <= self.bytes_max;
        self.outstanding.is_empty() || self.outstanding.len() < self.messages_max && fits
    }
}

#[cfg(test)]
mod tests;
