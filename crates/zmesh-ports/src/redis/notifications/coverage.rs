//! Which revisions a feed of committed messages has delivered.
//!
//! Each such message travels twice: through the store's history, which has the order of the commits,
//! and as a *copy* on the mesh, which other protocols need. A subscriber drops the copy if the feed has
//! delivered its revision. If the feed is late, it gives up that revision, and the copy is delivered.
//!
//! Pure. Invariant: a revision is delivered by the feed or by its copies, and never by both.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

/// How many interruptions are remembered, for copies that wait in the queue of a slow subscriber.
const GAPS_MAX: usize = 64;

/// Who delivers the messages of a revision.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::redis) enum DeliveredBy {
    Copy,
    Feed,
}

/// The default is a feed that has not started.
#[derive(Debug, Default)]
pub(super) struct FeedCoverage {
    /// The last revision that is decided.
    position: u64,
    /// The revision that the feed has begun to deliver last.
    admitted: u64,
    /// The decided revisions that the feed has not delivered.
    gaps: VecDeque<RangeInclusive<u64>>,
    /// Whether a copy should wait for the feed.
    is_live: bool,
}

impl FeedCoverage {
    /// Notes that the feed continues after a revision.
    pub(super) fn resume(&mut self, after: u64) {
        self.give_up(after);
        self.is_live = true;
    }

    /// Returns whether the feed may deliver a revision that it has read.
    pub(super) fn admits(&mut self, revision: u64) -> bool {
        let is_open = revision > self.position;
        self.is_live = true;
        self.admitted = if is_open { revision } else { self.admitted };
        is_open
    }

    pub(super) fn delivered(&mut self, revision: u64) {
        self.position = self.position.max(revision);
    }

    /// Leaves the undecided revisions up to this one to their copies.
    pub(super) fn give_up(&mut self, revision: u64) {
        self.delivered(self.admitted);
        if revision <= self.position {
            return;
        }
        let is_adjacent = self.gaps.back().is_some_and(|last| *last.end() == self.position);
        let adjacent = is_adjacent.then(|| self.gaps.pop_back()).flatten();
        self.gaps.push_back(adjacent.map_or(self.position + 1, |it| *it.start())..=revision);
        if self.gaps.len() > GAPS_MAX {
            self.gaps.pop_front();
        }
        self.position = revision;
        self.is_live = false;
    }

    /// Decides about a copy, unless it should wait for the feed.
    pub(super) fn decide(&mut self, revision: u64) -> Option<DeliveredBy> {
        if !self.is_live {
            self.give_up(revision);
        }
        let is_missed = self.gaps.iter().any(|gap| gap.contains(&revision));
        let by = if is_missed { DeliveredBy::Copy } else { DeliveredBy::Feed };
        (revision <= self.position).then_some(by)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The feed starts late, stalls and loses history, and the copies arrive in any order.
    #[test]
    fn each_revision_is_delivered_exactly_once() {
        for seed in 0..500 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut coverage = FeedCoverage::default();
            let mut copies = Vec::from_iter(1..=30);
            let mut delivered = Vec::new();
            let mut read = None;
            rng.shuffle(&mut copies);
            while let Some(&copy) = copies.last() {
                match (rng.u8(..10), &mut read) {
                    (0, read) => {
                        let after = read.unwrap_or(0).max(rng.u64(..30));
                        coverage.resume(*read.insert(after));
                    }
                    (1, _) => coverage.give_up(copy),
                    (2..7, Some(read @ ..30)) => {
                        *read += 1;
                        delivered.extend(coverage.admits(*read).then_some(*read));
                        // A large revision takes several turns, in which a copy may time out.
                        if rng.u8(..4) == 0 {
                            coverage.give_up(copy);
                        }
                        coverage.delivered(*read);
                    }
                    _ => {
                        let Some(by) = coverage.decide(copy) else { continue };
                        delivered.extend(copies.pop().filter(|_| by == DeliveredBy::Copy));
                    }
                }
            }
            delivered.sort_unstable();
            assert_eq!(delivered, Vec::from_iter(1..=30), "seed {seed}");
        }
    }
}
