//! Leases: attached keys are deleted when the lease is not renewed in time.
//!
//! A lease has a deadline in log time, and a tick after that deadline ends it. Every
//! [step](crate::replica::Stamp::step) of the clock restarts all leases, so none ends early.
//!
//! Until the store has a clock, the leader times them with [alarms](crate::legacy).
//!
//! Pure. Invariant: a key is attached to a lease here if and only if its current version names that
//! lease.

pub(crate) mod fence;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::feature::Feature;

use crate::cow::Map;
use crate::kv::command::edit::Expiry;
use crate::kv::command::{Failure, Lease};
use crate::replica::Effects;
use crate::rows::key::Key;
use crate::rows::version::Version;
use crate::timers::{ExpiryTimer, ExpiryTimers};

/// The minimum TTL. Shorter requests are raised to it.
pub const LEASE_TTL_MIN: Duration = zmesh_base::limit::LEASE_TTL_MIN;
/// The maximum TTL. Longer requests are lowered to it.
pub const LEASE_TTL_MAX: Duration = zmesh_base::limit::LEASE_TTL_MAX;
/// The maximum number of leases below feature level 5. From then on, only memory limits them.
pub const LEASES_MAX: usize = 65_536;
/// Maximum keys per lease, bounded because they are all deleted in one entry.
pub const LEASE_KEYS_MAX: usize = zmesh_base::limit::LEASE_KEYS;

/// The active leases.
#[derive(Clone, Debug, Default)]
pub(crate) struct LeaseTable {
    /// Shares its nodes with snapshots in progress.
    pub(crate) open: Map<u64, LeaseTerms>,
    attached: BTreeMap<u64, BTreeSet<Key>>,
}

/// A lease's TTL and last renewal.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct LeaseTerms {
    /// That of the [restriction](zmesh_commands::restriction::Restriction) under which it was
    /// granted, or 0.
    pub(crate) owner: u64,
    pub(crate) ttl: Duration,
    /// The revision of the command that last granted or renewed the lease.
    pub(crate) kept: u64,
    /// The last log time at which the lease exists, or 0 while the store has no clock.
    pub(crate) deadline: u64,
}

/// What times the leases.
pub(crate) struct LeaseTiming<'a> {
    /// Log time, or 0 while the store has no clock.
    pub(crate) now: u64,
    pub(crate) timers: &'a mut ExpiryTimers,
    pub(crate) effects: &'a mut Effects,
}

impl LeaseTiming<'_> {
    /// Starts or restarts the TTL of a lease.
    fn start(&mut self, lease: u64, terms: &mut LeaseTerms) {
        if self.now == 0 {
            return self.effects.set_alarm(terms.alarm(lease));
        }
        if terms.deadline > 0 {
            self.stop(lease, *terms);
        }
        terms.deadline = self.now + Expiry::millis(terms.ttl);
        self.timers.insert(terms.deadline, ExpiryTimer::Lease(lease));
    }

    fn stop(&mut self, lease: u64, terms: LeaseTerms) {
        match terms.deadline {
            0 => self.effects.clear_alarm(lease),
            deadline => self.timers.remove(deadline, ExpiryTimer::Lease(lease)),
        }
    }
}

impl LeaseTable {
    /// A cheap clone, which does not know the attached keys.
    pub(crate) fn without_keys(&self) -> Self {
        Self { open: self.open.clone(), attached: BTreeMap::new() }
    }

    pub(crate) fn grant(
        &mut self,
        index: u64,
        owner: u64,
        ttl: Duration,
        mut timing: LeaseTiming<'_>,
    ) -> Result<Lease, Failure> {
        let is_counted = !Feature::UncountedState.is_enabled_at(timing.effects.level());
        if is_counted && self.open.len() >= LEASES_MAX {
            return Err(Failure::LeaseFull);
        }
        let ttl = ttl.clamp(LEASE_TTL_MIN, LEASE_TTL_MAX);
        let mut terms = LeaseTerms { owner, ttl, kept: index, deadline: 0 };
        timing.start(index, &mut terms);
        self.open.insert(index, terms);
        Ok(self.describe(index, terms))
    }

    pub(crate) fn keep(
        &mut self,
        index: u64,
        lease: u64,
        mut timing: LeaseTiming<'_>,
    ) -> Result<Lease, Failure> {
        let terms = self.open.get_mut(&lease).ok_or(Failure::LeaseUnknown { lease })?;
        terms.kept = index;
        timing.start(lease, terms);
        let terms = *terms;
        Ok(self.describe(lease, terms))
    }

    /// Restarts the TTL of every lease, on the store's clock.
    pub(crate) fn restart(&mut self, mut timing: LeaseTiming<'_>) {
        for (lease, mut terms) in Vec::from_iter(self.open.iter().map(|(id, terms)| (*id, *terms)))
        {
            timing.stop(lease, terms);
            terms.deadline = 0;
            timing.start(lease, &mut terms);
            self.open.insert(lease, terms);
        }
    }

    /// Removes a lease and returns its attached keys.
    pub(crate) fn end(
        &mut self,
        lease: u64,
        mut timing: LeaseTiming<'_>,
    ) -> Result<Vec<Bytes>, Failure> {
        let (_, terms) = self.open.remove(&lease).ok_or(Failure::LeaseUnknown { lease })?;
        timing.stop(lease, terms);
        Ok(self.attached(lease).map(Bytes::copy_from_slice).collect())
    }

    pub(crate) fn attached(&self, lease: u64) -> impl Iterator<Item = &[u8]> {
        self.attached.get(&lease).into_iter().flatten().map(Key::bytes)
    }

    /// Checks that `more` additional keys can be attached to a lease.
    pub(crate) fn check(&self, lease: u64, more: usize) -> Result<(), Failure> {
        if !self.open.contains_key(&lease) {
            Err(Failure::LeaseUnknown { lease })
        } else if self.keys(lease) + more > LEASE_KEYS_MAX {
            Err(Failure::LeaseFull)
        } else {
            Ok(())
        }
    }

    /// Updates the attached keys when a key gets a new version.
    pub(crate) fn replaced(&mut self, before: Option<&Version>, after: &Version) {
        if let Some(before) = before.filter(|before| before.lease != 0)
            && before.lease != after.lease
            && let Some(keys) = self.attached.get_mut(&before.lease)
        {
            keys.remove(before.key());
            if keys.is_empty() {
                self.attached.remove(&before.lease);
            }
        }
        if after.lease != 0 {
            let keys = self.attached.entry(after.lease).or_default();
            keys.insert(after.key.clone());
        }
    }

    /// The leases after `id`, of one owner or of all.
    pub(crate) fn after(&self, id: u64, owner: Option<u64>) -> impl Iterator<Item = Lease> {
        let range = (std::ops::Bound::Excluded(id), std::ops::Bound::Unbounded);
        self.open
            .range(range)
            .filter(move |(_, terms)| owner.is_none_or(|it| it == terms.owner))
            .map(|(id, terms)| self.describe(*id, *terms))
    }

    fn describe(&self, id: u64, terms: LeaseTerms) -> Lease {
        Lease { id, ttl: terms.ttl, keys: self.keys(id) as u64 }
    }

    pub(crate) fn keys(&self, lease: u64) -> usize {
        self.attached.get(&lease).map_or(0, BTreeSet::len)
    }
}

impl PartialEq for LeaseTable {
    fn eq(&self, other: &Self) -> bool {
        // The attached keys are derived from the store.
        self.open.iter().eq(other.open.iter())
    }
}

impl Eq for LeaseTable {}
