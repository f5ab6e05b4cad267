//! Tracks which topic incarnation a handle's offsets refer to.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::log::bookmark::Origin;

/// The topic incarnation that a handle last saw, if any. Shared between clones.
#[derive(Clone, Debug, Default)]
pub(in crate::log) struct KnownTopic(Arc<Mutex<Option<Origin>>>);

impl KnownTopic {
    pub(super) fn by(origin: Origin) -> Self {
        Self(Arc::new(Mutex::new(Some(origin))))
    }

    pub(super) fn get(&self) -> Option<Origin> {
        *self.0.lock()
    }

    /// The incarnation that `offset` refers to. Returns `None` for offset 0, which is valid in
    /// every incarnation.
    pub(super) fn of(&self, offset: u64) -> Option<Origin> {
        self.get().filter(|_| offset > 0)
    }

    pub(super) fn set(&self, origin: impl Into<Option<Origin>>) {
        *self.0.lock() = origin.into();
    }
}
