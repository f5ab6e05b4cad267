//! Numbers the changes to a list, so that other nodes can follow it by deltas. Subscriptions and
//! served subjects are announced this way.
//!
//! An item's id is the revision at which it was added, so the additions since a revision are the
//! items with higher ids. Only removals have to be remembered.
//!
//! Pure.

use std::collections::VecDeque;

/// How many removals are remembered at least. A node that is further behind gets the full list.
pub const REMOVED_KEPT: usize = 1_000;

/// The revision of a list, and its recent removals.
#[derive(Debug, Default)]
pub struct Journal {
    revision: u64,
    /// The most recent removals, as (revision, id).
    removed: VecDeque<(u64, u64)>,
    /// The revision of the newest removal that was forgotten.
    removed_since: u64,
}

impl Journal {
    /// The number of the latest change.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Records an addition, and returns the item's id.
    pub fn add(&mut self) -> u64 {
        self.revision += 1;
        self.revision
    }

    /// Records a removal that leaves `items` items. Removals are remembered for as long as a delta
    /// is smaller than the full list.
    pub fn remove(&mut self, id: u64, items: usize) {
        self.revision += 1;
        self.removed.push_back((self.revision, id));
        while self.removed.len() > REMOVED_KEPT.max(items)
            && let Some((revision, _)) = self.removed.pop_front()
        {
            self.removed_since = revision;
        }
    }

    /// The base of the update for a node that has the revision `known`, and the ids to remove.
    /// Base 0 stands for the full list.
    pub fn since(&self, known: u64) -> (u64, Vec<u64>) {
        if known == 0 || known < self.removed_since || known > self.revision {
            return (0, Vec::new());
        }
        let first = self.removed.partition_point(|(revision, _)| *revision <= known);
        (known, self.removed.range(first..).map(|(_, id)| *id).collect())
    }
}
