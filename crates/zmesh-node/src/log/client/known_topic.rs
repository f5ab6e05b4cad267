//! The topic that a handle was last told about.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::log::bookmark::Origin;

/// The topic that a handle was last told about, if any. Clones share it.
#[derive(Clone, Debug, Default)]
pub(in crate::log) struct Told(Arc<Mutex<Option<Origin>>>);

impl Told {
    pub(super) fn by(origin: Origin) -> Self {
        Self(Arc::new(Mutex::new(Some(origin))))
    }

    pub(super) fn get(&self) -> Option<Origin> {
        *self.0.lock()
    }

    /// The topic that an offset belongs to; any topic for offset 0.
    pub(super) fn of(&self, offset: u64) -> Option<Origin> {
        self.get().filter(|_| offset > 0)
    }

    pub(super) fn set(&self, origin: impl Into<Option<Origin>>) {
        *self.0.lock() = origin.into();
    }
}
