//! `WATCH`: the version that a client remembers for a key, and the check at `EXEC`.
//!
//! A version is the store's revision at the time of the `WATCH`, and what the key was then. The
//! history shows every later change, also of a key that was created and deleted again.
//!
//! If the history no longer reaches back to the `WATCH`, a missing key counts as changed, and a
//! string that got an expiry and lost it again counts as unchanged.
//!
//! Pure.

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::commands::legacy;
use super::db::Db;
use crate::rows::layout::{header_row, split_key};

/// What a key is, in the two lowest bits of its version.
const MISSING: u64 = 0;
const PLAIN: u64 = 1;
const WITH_HEADER: u64 = 2;

impl Db<'_> {
    /// The version of a key of the selected database.
    pub(super) fn version(&mut self, key: &Bytes) -> u64 {
        if !self.draft.supports(Feature::ExtendedRedis) {
            return legacy::version(self, key);
        }
        self.draft.store.revision << 2 | self.form(key)
    }

    /// Whether the key with this stored name has changed.
    pub(super) fn has_changed(&mut self, key: &Bytes, version: u64) -> bool {
        if !self.draft.supports(Feature::ExtendedRedis) {
            return self.version(key) != version;
        }
        let store = self.draft.store;
        let since = version >> 2;
        let form = version & 3;
        let (database, name) = split_key(key).unwrap_or((0, key));
        if since > store.revision
            || self.within(database, |db| db.form(&key.slice_ref(name))) != form
        {
            return true;
        }
        let mut rows = [key.clone(), header_row(key)].into_iter();
        if form != MISSING {
            return rows.any(|row| store.versions(&row, since).next().is_some());
        }
        // The key may have expired before the `WATCH`. Deleting its rows is then no change.
        since < store.first
            || rows.any(|row| {
                let mut later = store.versions(&row, since).peekable();
                later.next_if(|it| it.is_clear() && store.get_at(&row, since).is_some());
                later.next().is_some()
            })
    }

    fn form(&mut self, key: &Bytes) -> u64 {
        match self.header(key) {
            Some(_) => WITH_HEADER,
            None if self.draft.has(key) => PLAIN,
            None => MISSING,
        }
    }
}
