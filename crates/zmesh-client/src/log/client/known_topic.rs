//! Tracks which topic incarnation a handle's offsets refer to.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::log::bookmark::TopicOrigin;

/// The topic incarnation that a handle last saw, if any. Shared between clones.
#[derive(Clone, Debug, Default)]
pub(in crate::log) struct KnownTopic(Arc<Mutex<Option<TopicOrigin>>>);

impl KnownTopic {
    pub(super) fn by(origin: TopicOrigin) -> Self {
        Self(Arc::new(Mutex::new(Some(origin))))
    }

    pub(super) fn get(&self) -> Option<TopicOrigin> {
        *self.0.lock()
    }

    /// The incarnation that `offset` refers to. Returns `None` for offset 0, which is valid in
    /// every incarnation.
    pub(super) fn of(&self, offset: u64) -> Option<TopicOrigin> {
        self.get().filter(|_| offset > 0)
    }

    pub(super) fn set(&self, origin: impl Into<Option<TopicOrigin>>) {
        *self.0.lock() = origin.into();
    }
}
