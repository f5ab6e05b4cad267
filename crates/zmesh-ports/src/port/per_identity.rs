//! The handles of a port, once for each identity that it serves.
//!
//! Pure.

use std::sync::Arc;

use parking_lot::Mutex;
use zmesh_base::SmallMap;

use crate::access::Identity;

/// The number of values beyond which the unused ones are dropped.
const KEPT_MAX: usize = 1_024;

/// Values that all connections of an identity share.
pub(crate) struct PerIdentity<T>(Mutex<SmallMap<Identity, Arc<T>>>);

impl<T> PerIdentity<T> {
    /// Returns the value of an identity, which `create` makes on first use.
    pub(crate) fn get(&self, identity: &Identity, create: impl FnOnce(&Identity) -> T) -> Arc<T> {
        let mut all = self.0.lock();
        if let Some(known) = all.get(identity) {
            return Arc::clone(known);
        }
        if all.len() >= KEPT_MAX {
            all.retain(|_, value| Arc::strong_count(value) > 1);
        }
        Arc::clone(all.entry(identity.clone()).or_insert_with(|| Arc::new(create(identity))))
    }
}

impl<T> Default for PerIdentity<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}
