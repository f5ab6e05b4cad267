//! The wait for the subscriptions of a node that has become reachable.
//!
//! A node that pauses cannot send them to a publisher that has just started. Its peers have them
//! already, so the publisher looks them up there, and then serves the node like any other.
//!
//! Pure: time enters as `now`.

use std::time::Duration;

use zmesh_base::{Incarnation, NodeId, SmallMap, Time};

use super::{LinkedNode, Publisher, RemoteSubscription};
use crate::publish::wire::{Interest, SentCounts, Wanted};

/// How long messages wait for the subscriptions of a node, and for a lookup.
const INTEREST_WAIT: Duration = Duration::from_secs(1);
/// They wait once more for this many linked nodes, which all answer a new publisher at the same
/// time.
const NODES_PER_WAIT: usize = 100;
/// The most by which a node can multiply that: what it announces with the most subscriptions. The
/// number comes from a peer, so it needs a bound.
const INTEREST_WAITS_MAX: u32 = 32;
/// Until when that applies. The subscribers of the nodes that a starting publisher meets rely on it,
/// whereas a node that arrives later must not hold up the messages of all others.
const START_PERIOD: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct ExpectedInterest {
    until: Time,
    lookup: InterestLookup,
    /// Whether a message was published without the node's subscriptions.
    pub(super) is_overtaken: bool,
}

#[derive(Debug)]
enum InterestLookup {
    DueAt(Time),
    AwaitedUntil(Time),
    Failed,
}

impl ExpectedInterest {
    /// `announced` is when the publisher became known as one, and `nodes` how many are linked.
    pub(super) fn new(now: Time, announced: Time, link: &LinkedNode, nodes: usize) -> Self {
        let waits_max = if now < announced + START_PERIOD { INTEREST_WAITS_MAX } else { 1 };
        let crowd = u32::try_from(nodes / NODES_PER_WAIT).unwrap_or(u32::MAX);
        let wait = INTEREST_WAIT * link.subscribes.max(1).saturating_add(crowd).min(waits_max);
        Self {
            until: now + wait,
            lookup: InterestLookup::DueAt(now + wait / 10),
            is_overtaken: false,
        }
    }
}

impl Publisher {
    /// Starts the waits anew, because the nodes behind relays learn only now that this one
    /// publishes.
    pub(in crate::publish) fn announced(
        &mut self,
        now: Time,
        linked: &SmallMap<NodeId, LinkedNode>,
    ) {
        self.announced = now;
        for (node, expected) in self.expected.iter_mut().filter(|(_, it)| !it.is_overtaken) {
            let Some(link) = linked.get(node) else { continue };
            let anew = ExpectedInterest::new(now, now, link, linked.len());
            // A repeated lookup would be queued behind the first.
            if matches!(expected.lookup, InterestLookup::AwaitedUntil(_)) {
                expected.until = anew.until;
            } else {
                *expected = anew;
            }
        }
    }

    /// Until when a message has to wait for the subscriptions of a newly linked node.
    pub(in crate::publish) fn expects_until(&self, now: Time) -> Option<Time> {
        let ends = self.expected.values().map(|it| match it.lookup {
            InterestLookup::AwaitedUntil(until) => until.max(it.until),
            InterestLookup::DueAt(_) | InterestLookup::Failed => it.until,
        });
        ends.max().filter(|until| *until > now)
    }

    /// Records that a message is published although these subscriptions have never come.
    #[inline]
    pub(super) fn overtake_expected(&mut self) {
        for (node, expected) in &mut self.expected {
            if !std::mem::replace(&mut expected.is_overtaken, true)
                && !self.peers.contains_key(node)
            {
                self.incomplete.add(node);
            }
        }
    }

    pub(in crate::publish) fn next_lookup(&self) -> Option<Time> {
        let times = self.expected.values().filter_map(|it| match it.lookup {
            InterestLookup::DueAt(at) => Some(at),
            InterestLookup::AwaitedUntil(_) | InterestLookup::Failed => None,
        });
        times.min()
    }

    pub(super) fn misses_subscriptions(&self, now: impl FnOnce() -> Time) -> bool {
        !self.expected.is_empty()
            && (self.next_lookup().is_some() || self.expects_until(now()).is_some())
    }

    /// A node whose lookup is due. The caller reports it with [`looked_up`](Self::looked_up).
    pub(in crate::publish) fn poll_lookup(&mut self, now: Time) -> Option<NodeId> {
        let mut all = self.expected.iter_mut();
        let (node, expected) =
            all.find(|(_, it)| matches!(it.lookup, InterestLookup::DueAt(at) if at <= now))?;
        expected.lookup = InterestLookup::AwaitedUntil(now + INTEREST_WAIT);
        Some(node.clone())
    }

    /// Applies a peer's copy of a node's subscriptions, unless a newer one is known.
    pub(in crate::publish) fn looked_up(
        &mut self,
        now: Time,
        node: &NodeId,
        link: LinkedNode,
        found: Option<Interest>,
    ) {
        let Some(expected) = self.expected.get_mut(node) else { return };
        expected.lookup = InterestLookup::Failed;
        let Some(found) = found else { return };
        if self.peers.get(node).is_some_and(|known| known.revision >= found.revision) {
            self.expected.remove(node);
        } else {
            // The node learns of a refusal when it sends the list itself.
            drop(self.apply(now, node, link, found));
        }
    }

    /// The subscriptions of a node, as it would send them to a new publisher.
    pub(in crate::publish) fn interest_of(&self, incarnation: Incarnation) -> Option<Interest> {
        let peer = self.peers.values().find(|it| it.incarnation == incarnation)?;
        Some(Interest {
            revision: peer.revision,
            added: peer.subscriptions.iter().map(|(id, it)| it.wanted(*id)).collect(),
            supports_bursts: peer.supports_bursts,
            ..Interest::default()
        })
    }
}

impl RemoteSubscription {
    fn wanted(&self, id: u64) -> Wanted {
        let credit = self.credit.as_ref();
        Wanted {
            id,
            pattern: self.pattern.clone(),
            prefix: self.prefix.clone(),
            group: self.group.clone(),
            echo: self.echo,
            wait_ms: credit.map_or(0, |it| it.wait.as_millis().try_into().unwrap_or(u32::MAX)),
            messages_max: credit.map_or(0, |it| it.messages_max.try_into().unwrap_or(u32::MAX)),
            bytes_max: credit.map_or(0, |it| it.bytes_max as u64),
            counts: SentCounts::default(),
        }
    }
}
