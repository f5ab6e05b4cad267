//! Collects the [keyspace notifications](crate::notifications) of a draft.
//!
//! The log of changes shows which keys a command has changed, so no command has to report them itself.
//!
//! Pure. While notifications are off, nothing here allocates or reads a row.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use zmesh_base::feature::Feature;

use super::{Draft, DraftAccess};
use crate::kv::command::KeyRange;
use crate::mvcc::NewValue;
use crate::notifications::{Flags, GENERIC, NEW, Notification};
use crate::rows::is_of_system;
use crate::rows::layout::{Header, NOTIFICATIONS, Row, header_row, split_key};
use crate::rows::version::Version;

/// The size after which notifications continue in another row.
const ROW_BYTES: usize = 32 << 10;

/// What a command has done to a key.
#[derive(Debug)]
pub(crate) struct KeyChange {
    /// The name in the store.
    pub(crate) key: Bytes,
    pub(crate) before: Option<Header>,
    pub(crate) after: Option<Header>,
    /// Whether the row of a string was written.
    is_string_written: bool,
}

impl KeyChange {
    /// The event that reports a change of the expiry of a key that still exists.
    pub(crate) fn expiry_event(&self) -> Option<&'static str> {
        let old = self.before.and_then(|it| it.expiry);
        let new = self.after?.expiry;
        (old != new).then_some(if new.is_some() { "expire" } else { "persist" })
    }
}

impl Draft<'_> {
    pub(crate) fn is_notifying(&self) -> bool {
        self.supports(Feature::ExtendedRedis) && self.index.notified.is_on()
    }

    /// Reports an event of a key, if its class is on.
    pub(crate) fn notify(&mut self, class: Flags, event: &'static str, key: &Bytes) {
        if self.is_notifying() && self.index.notified.has(class) {
            let name = self.scoped(key.clone());
            self.notify_stored(class, event, &name);
        }
    }

    /// Like [`notify`](Self::notify), for a key of any database by its name in the store.
    pub(crate) fn notify_stored(&mut self, class: Flags, event: &'static str, name: &Bytes) {
        if self.index.notified.has(class)
            && !is_of_system(name)
            && let Some((database, key)) = split_key(name)
        {
            let notification = Notification { database, event, key: name.slice_ref(key) };
            debug_assert!(
                self.notices.last().is_none_or(|(after, _)| *after <= self.mark()),
                "a rollback needs the notifications in the order of their marks"
            );
            self.notices.push((self.mark(), notification));
        }
    }

    /// The keys that a client has changed since `mark`, in order.
    pub(crate) fn key_changes(&self, mark: usize) -> Vec<KeyChange> {
        let mut former = BTreeMap::new();
        let mut seen = BTreeSet::new();
        let mut keys = Vec::new();
        for change in self.changes.since(mark).filter(|change| !change.is_upkeep) {
            if let Some(key) = Row::of(change.row).key() {
                former.entry(change.row).or_insert(change.before);
                keys.extend(seen.insert(key).then(|| Bytes::copy_from_slice(key)));
            }
        }
        let value = |row: &[u8], is_before: bool| {
            let drafted = match former.get(row) {
                Some(before) if is_before => *before,
                Some(_) | None => self.changes.get(row),
            };
            match drafted {
                Some(new) => new.map(|new| new.value),
                None => self.store.get(row).map(Version::value),
            }
        };
        let changes = keys.into_iter().map(|key| {
            let [before, after] = [true, false].map(|is_before| {
                let header =
                    value(&header_row(&key), is_before).and_then(|it| Header::decode(it).ok());
                header.or_else(|| value(&key, is_before).map(|_| Header::default()))
            });
            KeyChange { is_string_written: former.contains_key(&key[..]), key, before, after }
        });
        changes.filter(|change| change.before.is_some() || change.after.is_some()).collect()
    }

    /// Adds the rows of the notifications to the changes. No limit applies to them.
    pub(super) fn write_notices(&mut self) {
        if self.access == DraftAccess::Native && self.is_notifying() {
            self.key_changes(0).iter().for_each(|change| self.notify_native(change));
        }
        if self.notices.is_empty() {
            return;
        }
        let mut rows = Vec::<BytesMut>::new();
        for (_, notification) in &self.notices {
            let row = rows.pop_if(|row| row.len() < ROW_BYTES);
            let mut row = row.unwrap_or_else(|| self.index.notified.start_row());
            notification.write(&mut row);
            rows.push(row);
        }
        for old in self.store.range(&KeyRange::prefix(NOTIFICATIONS)) {
            self.changes.insert(old.key(), None);
        }
        for (number, row) in (0_u32..).zip(rows) {
            let name = [NOTIFICATIONS, &number.to_be_bytes()].concat();
            self.changes.insert(&name, Some(NewValue::of(&row)));
        }
    }

    /// Reports a native write as the Redis command with the same effect would.
    fn notify_native(&mut self, change: &KeyChange) {
        let key = &change.key;
        let Some(after) = change.after else { return self.notify_stored(GENERIC, "del", key) };
        if change.before.is_none() {
            self.notify_stored(NEW, "new", key);
        }
        let expiry = change.expiry_event();
        let is_set = change.is_string_written;
        let is_same = |before: Header| Header { expiry: after.expiry, ..before } == after;
        if is_set && !after.is_collection() {
            self.notify_stored(Flags::of_kind(after.kind), "set", key);
        } else if after.is_collection() && !(expiry.is_some() && change.before.is_some_and(is_same))
        {
            self.notify_stored(GENERIC, "restore", key);
        }
        if let Some(event) = expiry.filter(|event| !is_set || *event == "expire") {
            self.notify_stored(GENERIC, event, key);
        }
    }
}
