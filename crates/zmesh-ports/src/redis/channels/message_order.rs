//! Merges the messages of one subscriber, so that they keep two orders: that of each publisher, and
//! that of the commits.
//!
//! The mesh has the first, and the feed of committed messages the second. A committed message also has
//! a copy on the mesh, which marks its place among the other messages of its port. So it is delivered
//! once its copy has arrived, and what follows the copy waits for it.
//!
//! Suppose that port A publishes `x` and then commits revision 7, and that port B commits revision 8.
//! The copy of 8 arrives first, and waits for the feed. The feed has 7, whose copy is still on its way,
//! behind `x`. So the subscriber gets `x`, 7 and 8.
//!
//! Pure. Neither side waits for the other beyond a timeout, because a port or the store may have failed.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::id::NodeId;
use crate::redis::notifications::DeliveredBy;
use crate::time::Time;

/// How long a copy waits for the feed, and the other way round.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The size of the waiting messages from which no more are taken from the mesh.
const BYTES_MAX: usize = 1 << 20;

/// The feed, as one subscriber sees it.
pub(super) trait CommittedFeed {
    /// The revision of the next message, and when it arrived.
    fn first(&self) -> Option<(u64, Time)>;

    /// Who delivers a revision, unless that is open. If its copy `is_late`, it must be decided.
    fn decide(&self, revision: u64, is_late: bool) -> Option<DeliveredBy>;
}

/// What a subscriber does next.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum OrderStep<M> {
    /// It takes the next message of the feed.
    Committed,
    Mesh(M),
    /// It waits for either side, but not beyond this time.
    Wait(Option<Time>),
}

/// The messages of the mesh that cannot be delivered yet.
pub(super) struct MessageOrder<M> {
    queues: BTreeMap<NodeId, VecDeque<HeldMessage<M>>>,
    /// The number of copies of each revision among them.
    copies: BTreeMap<u64, usize>,
    bytes: usize,
}

pub(super) struct HeldMessage<M> {
    pub(super) message: M,
    /// The revision, if it is a copy.
    pub(super) revision: Option<u64>,
    pub(super) arrived: Time,
    pub(super) bytes: usize,
}

impl<M> Default for MessageOrder<M> {
    fn default() -> Self {
        Self { queues: BTreeMap::new(), copies: BTreeMap::new(), bytes: 0 }
    }
}

impl<M> MessageOrder<M> {
    pub(super) fn push(&mut self, from: NodeId, held: HeldMessage<M>) {
        held.revision.into_iter().for_each(|it| *self.copies.entry(it).or_default() += 1);
        self.bytes += held.bytes;
        self.queues.entry(from).or_default().push_back(held);
    }

    pub(super) fn step(&mut self, now: Time, feed: &impl CommittedFeed) -> OrderStep<M> {
        let mut until = None::<Time>;
        for from in Vec::from_iter(self.queues.keys().cloned()) {
            while let Some(held) = self.queues.get(&from).and_then(VecDeque::front) {
                let deadline = held.arrived + TIMEOUT;
                let by = held.revision.map_or(Some(DeliveredBy::Copy), |revision| {
                    feed.decide(revision, now >= deadline)
                });
                if by.is_none() {
                    until = Some(until.map_or(deadline, |until| until.min(deadline)));
                    break;
                }
                if held.revision.is_some_and(|own| feed.first().is_some_and(|it| it.0 <= own)) {
                    break;
                }
                if let Some(message) = self.pop(&from).filter(|_| by == Some(DeliveredBy::Copy)) {
                    return OrderStep::Mesh(message);
                }
            }
        }
        let Some((revision, arrived)) = feed.first() else { return OrderStep::Wait(until) };
        let deadline = arrived + TIMEOUT;
        if self.copies.contains_key(&revision) || self.is_full() || now >= deadline {
            OrderStep::Committed
        } else {
            OrderStep::Wait(Some(until.map_or(deadline, |until| until.min(deadline))))
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub(super) const fn is_full(&self) -> bool {
        self.bytes >= BYTES_MAX
    }

    /// The first and the last revision whose copies wait.
    pub(super) fn revisions(&self) -> Option<(u64, u64)> {
        Some((*self.copies.first_key_value()?.0, *self.copies.last_key_value()?.0))
    }

    fn pop(&mut self, from: &NodeId) -> Option<M> {
        let queue = self.queues.get_mut(from)?;
        let HeldMessage { message, revision, bytes, .. } = queue.pop_front()?;
        if queue.is_empty() {
            self.queues.remove(from);
        }
        self.bytes -= bytes;
        if let Some(revision) = revision {
            let left = self.copies.remove(&revision).filter(|count| *count > 1);
            self.copies.extend(left.map(|count| (revision, count - 1)));
        }
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A feed that has read up to `position`, and whose subscriber has taken up to `taken`.
    #[derive(Default)]
    struct Feed {
        position: u64,
        taken: u64,
    }

    impl CommittedFeed for Feed {
        fn first(&self) -> Option<(u64, Time)> {
            (self.taken < self.position).then_some((self.taken + 1, Time::ZERO))
        }

        fn decide(&self, revision: u64, _: bool) -> Option<DeliveredBy> {
            (revision <= self.position).then_some(DeliveredBy::Feed)
        }
    }

    /// Three ports publish and commit, and their links and the feed have any delays.
    #[test]
    fn messages_keep_the_order_of_their_port_and_of_their_commits() {
        for seed in 0..300 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut commits = Vec::new();
            let mut links = [(); 3].map(|()| VecDeque::new());
            for number in 0..40 {
                let port = rng.usize(..3);
                commits.extend(rng.bool().then_some((port, number)));
                let is_committed = commits.last() == Some(&(port, number));
                links[port].push_back((number, is_committed.then_some(commits.len() as u64)));
            }
            let mut order = MessageOrder::default();
            let mut feed = Feed::default();
            let mut got = vec![];
            while got.len() < 40 {
                let port = rng.usize(..4);
                if let Some((number, revision)) = links.get_mut(port).and_then(VecDeque::pop_front)
                {
                    let message = (port, number);
                    let arrived = Time::ZERO;
                    let from = NodeId::new(&format!("n{port}")).unwrap();
                    order.push(from, HeldMessage { message, revision, arrived, bytes: 1 });
                } else {
                    feed.position = (feed.position + rng.u64(..3)).min(commits.len() as u64);
                }
                match order.step(Time::ZERO, &feed) {
                    OrderStep::Committed => {
                        got.push(commits[usize::try_from(feed.taken).unwrap()]);
                        feed.taken += 1;
                    }
                    OrderStep::Mesh(message) => got.push(message),
                    OrderStep::Wait(_) => {}
                }
            }
            assert!((0..3).all(|port| got.iter().filter(|it| it.0 == port).is_sorted()), "{seed}");
            assert!(got.iter().filter(|it| commits.contains(it)).eq(&commits), "{seed}");
        }
    }

    #[test]
    fn committed_message_whose_port_has_failed_is_delivered_after_the_timeout() {
        let mut order = MessageOrder::<()>::default();
        let feed = Feed { position: 1, taken: 0 };
        assert_eq!(order.step(Time::ZERO, &feed), OrderStep::Wait(Some(Time::ZERO + TIMEOUT)));
        assert_eq!(order.step(Time::ZERO + TIMEOUT, &feed), OrderStep::Committed);
    }
}
