//! Purges: atomic deletions of more keys than the history holds.
//!
//! A draft and the history need memory for each change. A purge needs neither: it commits its keys in
//! parts, all in one revision, and compacts the history after each. Those changes would have
//! displaced the history anyway. A flush by a Redis client leaves the archive of the other keys.
//!
//! Pure.

use bytes::Bytes;
use zmesh_base::feature::Feature;

use crate::clock::ClockReading;
use crate::draft::{DraftAccess, Purge};
use crate::kv::command::{KeyRange, RESERVED, ValueWriter};
use crate::mvcc::KeyStore;
use crate::rows::is_of_system;
use crate::rows::layout::stored_key;
use crate::{KvMachine, mirrors};

/// The number of keys in one part.
const PART_KEYS: usize = 4_096;

/// The number of keys above which a deletion is a purge.
pub(crate) fn threshold(store: &KeyStore) -> usize {
    usize::try_from(store.limits.history_changes_max).unwrap_or(usize::MAX).max(PART_KEYS)
}

impl KvMachine {
    pub(crate) fn purge(&mut self, revision: u64, purge: Purge) {
        let spares_databases = matches!(purge, Purge::Unprotected(Some(0)));
        let (mut rest, spares_protected) = match purge {
            Purge::Range(range) => (range, false),
            Purge::Unprotected(database) => {
                (KeyRange::prefix(stored_key(database.unwrap_or(0), b"")), true)
            }
        };
        let spares_others = self.features().has(Feature::SparingFlush);
        self.watched.carry(&self.store, self.time.now);
        self.watched.pass_purge(revision, &rest);
        let reading = ClockReading::new(self.time, None);
        loop {
            if self.is_redis_commit {
                self.store.retire(revision);
            } else {
                self.store.compact(revision);
            }
            let is_of_others = |key: &[u8]| {
                !key.starts_with(RESERVED)
                    && self.store.get(key).is_some_and(|it| it.writer() != ValueWriter::Redis)
            };
            let is_protected = |key: &[u8]| {
                is_of_system(key)
                    || (spares_others && is_of_others(key))
                    || (spares_databases && key.starts_with(RESERVED))
                    || (self.index.has_mirrors && mirrors::is_marked(&self.store, key))
            };
            let part = self.view(&reading).keys(&rest);
            let part = part.filter(|key| !(spares_protected && is_protected(key)));
            let part: Vec<Bytes> = part.take(PART_KEYS).map(Bytes::copy_from_slice).collect();
            let Some(last) = part.last() else { return };
            rest.start = last.clone();
            // These deletions would displace the archive, and have no ordinals across the parts.
            if let Some(archive) = self.store.archive.as_mut().filter(|_| self.is_redis_commit) {
                part.iter().for_each(|key| archive.redis_keys.insert(key));
            }
            let mut keys = self.keyspace(&reading, DraftAccess::Upkeep);
            for key in &part {
                keys.delete(key);
            }
            let drafted = keys.draft.finish();
            self.commit_draft(revision, drafted);
        }
    }
}
