//! Measures how far lagging followers catch up, for the status of a leader.
//!
//! Pure.

use std::time::Duration;

use zmesh_base::SmallMap;

use crate::consensus::{Consensus, Log};
use crate::status::Repair;
use crate::time::Time;

/// Samples the followers' progress at a fixed interval.
#[derive(Debug)]
pub(super) struct CatchUpMeter {
    interval: Duration,
    due: Time,
    /// The matched index of each follower that lagged in the last sample.
    lagging: SmallMap<u64, u64>,
    totals: Repair,
}

impl CatchUpMeter {
    pub(super) fn new(now: Time, interval: Duration) -> Self {
        Self { interval, due: now + interval, lagging: SmallMap::new(), totals: Repair::default() }
    }

    /// Takes a sample if one is due.
    pub(super) fn observe(&mut self, now: Time, consensus: &Consensus<impl Log>) {
        if now < self.due {
            return;
        }
        self.due = now + self.interval;
        let followers = consensus.followers();
        if followers.is_empty() {
            return;
        }
        self.totals.rounds += 1;
        for follower in &followers {
            if let Some(before) = self.lagging.remove(&follower.raft_id) {
                self.totals.entries += follower.matched.saturating_sub(before);
            }
            if follower.lag > 0 {
                self.lagging.insert(follower.raft_id, follower.matched);
            }
        }
        self.totals.behind = self.lagging.len();
    }

    pub(super) fn end_term(&mut self) {
        self.totals = Repair::default();
        self.lagging.clear();
    }

    pub(super) fn status(&self) -> Repair {
        self.totals
    }
}
