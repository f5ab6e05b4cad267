//! Limits by key: the key of each delivered record, and what each key has in flight or due.
//!
//! Pure and deterministic.

use std::collections::{BTreeMap, BTreeSet};

use super::offset_map::OffsetMap;
use crate::position::SHARED_KEY;

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct KeyTurns {
    /// By offset.
    pub(super) keys: OffsetMap<u64>,
    /// The key that has had the last turn.
    pub(super) last: u64,
    /// The number of records in flight, by key.
    pub(super) running: BTreeMap<u64, u32>,
    /// The records that wait for a redelivery: each with its key, its last delivery and its offset.
    pub(super) due: BTreeSet<(u64, u64, u64)>,
}

impl KeyTurns {
    pub(super) fn running(&self, key: u64) -> u32 {
        self.running.get(&key).copied().unwrap_or(0)
    }

    pub(super) fn started(&mut self, offset: u64) {
        *self.running.entry(self.key_of(offset)).or_default() += 1;
    }

    pub(super) fn ended(&mut self, offset: u64) {
        let key = self.key_of(offset);
        if let Some(running @ 2..) = self.running.remove(&key) {
            self.running.insert(key, running - 1);
        }
    }

    pub(super) fn set_due(&mut self, offset: u64, delivery: u64, is_due: bool) {
        let entry = (self.key_of(offset), delivery, offset);
        if is_due {
            self.due.insert(entry);
        } else {
            self.due.remove(&entry);
        }
    }

    pub(super) fn key_of(&self, offset: u64) -> u64 {
        self.keys.get(&offset).copied().unwrap_or(SHARED_KEY)
    }
}
