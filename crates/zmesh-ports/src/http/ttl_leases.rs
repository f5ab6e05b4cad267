//! Shell: Implements `PUT ?ttl=` with leases, while a member runs a release without key expiry.
//!
//! Each write needs a lease of its own, and the cluster has a limited number. So the gateway
//! remembers which lease it granted for a key, and revokes it once a later write has left it empty.
//!
//! Invariant: only leases that this gateway granted, and that have no keys, are revoked.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use zmesh_base::feature::Feature;

use crate::kv::{Error, Failure, Kv, Revision};

/// The maximum number of remembered leases. A forgotten lease remains until it expires.
const REMEMBERED_MAX: usize = 16_384;

/// The leases that stand in for TTLs.
#[derive(Debug, Default)]
pub(super) struct TtlLeases {
    /// Whether waiting for the feature level has failed before.
    was_outdated: AtomicBool,
    /// The hash of a key and a lease that it was written with, oldest first.
    granted: Mutex<VecDeque<(u64, Revision)>>,
}

impl TtlLeases {
    /// Returns whether the cluster needs a lease for a TTL. Only the first call waits for the
    /// members to agree on their feature level, which a new cluster needs a moment for.
    pub(super) async fn are_needed(&self, kv: &Kv) -> Result<bool, Error> {
        if self.was_outdated.load(Ordering::Relaxed) {
            return Ok(!Feature::LogicalKeys.is_enabled_at(kv.client().agreed_level()));
        }
        match kv.require_level().await {
            Err(Error::Failed(Failure::Outdated)) => {
                self.was_outdated.store(true, Ordering::Relaxed);
                Ok(true)
            }
            result => result.map(|()| false),
        }
    }

    /// Records that `key` was written with `lease`, and revokes its earlier leases that are empty.
    pub(super) async fn replace(&self, kv: &Kv, key: &[u8], lease: u64) {
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        let key = hasher.finish();
        let cluster = kv.client().cluster();
        let lease = Revision { cluster, number: lease };
        let mut earlier = self.take(key);
        earlier.retain(|it| *it != lease && it.cluster == cluster);
        self.remember(key, lease);
        for lease in earlier {
            // A concurrent write may have been applied after this one, so its lease is in use.
            if revoke_if_empty(kv, lease.number).await != Ok(true) {
                self.remember(key, lease);
            }
        }
    }

    fn remember(&self, key: u64, lease: Revision) {
        let mut granted = self.granted.lock();
        if granted.len() == REMEMBERED_MAX {
            granted.pop_front();
        }
        granted.push_back((key, lease));
    }

    fn take(&self, key: u64) -> Vec<Revision> {
        let mut taken = Vec::new();
        self.granted.lock().retain(|&(other, lease)| {
            taken.extend((other == key).then_some(lease));
            other != key
        });
        taken
    }
}

/// Revokes a lease unless it has keys. Returns whether the lease is gone.
pub(super) async fn revoke_if_empty(kv: &Kv, lease: u64) -> Result<bool, Error> {
    match kv.leases(lease.saturating_sub(1), 1).await?.first().filter(|it| it.id == lease) {
        Some(found) if found.keys > 0 => Ok(false),
        Some(_) => kv.revoke(lease).await.map(|_| true),
        None => Ok(true),
    }
}
