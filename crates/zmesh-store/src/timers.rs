//! The store's one timer queue, for the expiry of keys and leases.
//!
//! Pure. The queue is derived from the keys and leases, so snapshots do not contain it.

use crate::cow::SortedSet;
use crate::rows::key::Key;

/// What ends when a timer fires.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum ExpiryTimer {
    Lease(u64),
    Key(Key),
}

/// The timers, each with the last log time at which its key or lease exists.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct ExpiryTimers {
    keys: SortedSet<(u64, ExpiryTimer)>,
    /// Kept apart, so that a lease does not wait behind a million keys that expire together.
    leases: SortedSet<(u64, ExpiryTimer)>,
}

impl ExpiryTimers {
    pub(crate) fn insert(&mut self, expiry: u64, timer: ExpiryTimer) {
        self.lane(&timer).insert((expiry, timer));
    }

    pub(crate) fn remove(&mut self, expiry: u64, timer: ExpiryTimer) {
        self.lane(&timer).remove(&(expiry, timer));
    }

    /// The timers that are due at `now`: leases first, then keys, each in order of expiry.
    pub(crate) fn due(&self, now: u64) -> impl Iterator<Item = &(u64, ExpiryTimer)> {
        let lanes = [&self.leases, &self.keys].into_iter();
        lanes.flat_map(move |lane| lane.iter().take_while(move |(expiry, _)| *expiry < now))
    }

    /// The keys that are due at `now`, with their expiry.
    pub(crate) fn due_keys(&self, now: u64) -> impl Iterator<Item = (u64, &[u8])> {
        self.due(now).filter_map(|(expiry, timer)| match timer {
            ExpiryTimer::Key(key) => Some((*expiry, key.bytes())),
            ExpiryTimer::Lease(_) => None,
        })
    }

    /// The first time later than `after` at which a timer becomes due.
    pub(crate) fn next(&self, after: u64) -> Option<u64> {
        let lanes = [&self.leases, &self.keys].into_iter();
        let firsts = lanes.filter_map(|lane| lane.range((after, ExpiryTimer::Lease(0))..).next());
        firsts.map(|(expiry, _)| expiry.saturating_add(1)).min()
    }

    /// The number of keys that have an expiry.
    pub(crate) fn keys(&self) -> usize {
        self.keys.len()
    }

    fn lane(&mut self, timer: &ExpiryTimer) -> &mut SortedSet<(u64, ExpiryTimer)> {
        match timer {
            ExpiryTimer::Lease(_) => &mut self.leases,
            ExpiryTimer::Key(_) => &mut self.keys,
        }
    }
}
