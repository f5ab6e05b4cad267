//! Clones of the store that dumps and mirrors read from, while the history moves on.
//!
//! Pure. Pins are a cache, not part of the replicated state: no command's response depends on them.

use super::KeyStore;

/// How long a pin lasts without renewal, in milliseconds.
const TTL: u64 = zmesh_base::limit::PIN_TTL.as_secs() * 1_000;
/// The maximum number of pins. Each can grow to the size of the store.
const PINS_MAX: usize = zmesh_base::limit::PINS;

/// The pins, least recently renewed first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pins(Vec<PinnedStore>);

#[derive(Clone, Debug)]
struct PinnedStore {
    id: u64,
    expiry: u64,
    store: KeyStore,
}

impl Pins {
    /// Pins the store, or renews the pin with this id.
    pub(crate) fn pin(&mut self, id: u64, store: &KeyStore, now: u64) {
        let store = self.remove(id).unwrap_or_else(|| store.clone());
        if self.0.len() == PINS_MAX {
            self.0.remove(0);
        }
        self.0.push(PinnedStore { id, expiry: now + TTL, store });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn remove(&mut self, id: u64) -> Option<KeyStore> {
        let position = self.0.iter().position(|pin| pin.id == id)?;
        Some(self.0.remove(position).store)
    }

    /// Drops the pins that were not renewed, and the oldest ones while together they may hold more
    /// than the ceiling. No timer is needed: until the next write, a pin shares all of its memory
    /// with the store.
    pub(crate) fn expire(&mut self, now: u64, current: &KeyStore) {
        self.0.retain(|pin| pin.expiry >= now);
        let Some(ceiling) = current.ceiling else { return };
        while self.0.len() > 1
            && let Some((oldest, dropped)) =
                self.0.iter().map(|pin| pin.store.dropped_bytes).enumerate().min_by_key(|it| it.1)
            && current.dropped_bytes.saturating_sub(dropped) > ceiling.bytes
        {
            self.0.remove(oldest);
        }
    }

    /// The store from which to read a revision, where 0 is the current one.
    pub(crate) fn reader<'a>(&'a self, current: &'a KeyStore, revision: u64) -> &'a KeyStore {
        let pinned = self.0.iter().map(|pin| &pin.store);
        let pinned = pinned.filter(|it| revision > 0 && it.readable(revision).is_ok());
        pinned.min_by_key(|store| store.revision).unwrap_or(current)
    }
}
