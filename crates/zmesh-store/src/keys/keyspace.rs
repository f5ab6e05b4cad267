//! Logical keys on a [`Draft`]: each has one name, one type, its content and perhaps an expiry.
//!
//! Native transactions, Redis commands and ticks all change keys through this module, so they agree
//! on what a key is. [`layout`](crate::rows::layout) describes the rows.
//!
//! Pure. Invariant: an expired key is deleted before anything else looks at its rows.

use std::ops::{Deref, DerefMut};

use bytes::Bytes;
use zmesh_base::feature::Feature;

use crate::clock::ClockReading;
use crate::draft::{Draft, DraftAccess, DraftLimit};
use crate::kv::command::{KeyRange, Kind, RESERVED, ValueWriter};
use crate::notifications::{EXPIRED, Flags};
use crate::rows::layout::{
    ELEMENTS, EXPIRIES, GARBAGE, HEADERS, Header, Pack, element_row_of, header_row, with_name,
};

/// Maximum elements deleted in the command itself. Ticks reclaim larger numbers.
pub(crate) const REMOVED_MAX: usize = 256;

/// A key with its header.
#[derive(Clone, Debug, Default)]
pub(crate) struct Object {
    pub(crate) key: Bytes,
    pub(crate) header: Header,
    /// Whether its elements are in a [`Pack`], or will be.
    pub(crate) is_packed: bool,
}

/// The keys as one command sees them.
pub(crate) struct Keyspace<'a> {
    pub(crate) draft: Draft<'a>,
    pub(crate) reading: &'a ClockReading,
    /// Log time, in milliseconds.
    pub(crate) now: u64,
}

impl Object {
    pub(crate) fn string(key: &Bytes) -> Self {
        Self::new(key.clone(), Header::default())
    }

    pub(crate) fn new(key: Bytes, header: Header) -> Self {
        Self { key, header, is_packed: false }
    }

    /// The row of an element.
    pub(crate) fn element(&self, parts: &[&[u8]]) -> Bytes {
        element_row_of(self.id, parts)
    }

    /// Whether the header has anything to say.
    pub(crate) fn is_needed(&self) -> bool {
        if self.is_collection() {
            self.length > 0 || self.kind == Kind::Stream
        } else {
            self.expiry.is_some() || self.has_chunks()
        }
    }

    pub(crate) fn shrink(&mut self, by: usize) {
        self.length = self.length.saturating_sub(by);
    }
}

impl Deref for Object {
    type Target = Header;

    fn deref(&self) -> &Header {
        &self.header
    }
}

impl DerefMut for Object {
    fn deref_mut(&mut self) -> &mut Header {
        &mut self.header
    }
}

impl<'a> Keyspace<'a> {
    pub(crate) fn new(draft: Draft<'a>, reading: &'a ClockReading) -> Self {
        Self { draft, reading, now: reading.time.now }
    }

    /// Reads a key's header, and deletes the key if it has expired.
    pub(crate) fn header(&mut self, key: &Bytes) -> Option<Object> {
        if is_reserved(key) && (self.draft.database == 0 || key.starts_with(RESERVED)) {
            self.draft.fail(DraftLimit::Reserved);
        }
        let object = self.stored_header(key)?;
        if self.reading.is_past(object.expiry) {
            self.discard(&object);
            self.draft.notify(EXPIRED, "expired", key);
            return None;
        }
        if object.is_collection() && self.draft.is_mirrored(key) {
            self.draft.mirrored.insert(object.id);
        }
        Some(object)
    }

    /// Reads a key's header, even if the key has expired.
    pub(crate) fn stored_header(&self, key: &Bytes) -> Option<Object> {
        let header = Header::decode(self.draft.header(key)?).ok()?;
        let is_packed = Pack::may_hold(header.kind, header.length)
            && self.draft.supports(Feature::LargeRedis)
            && with_name([ELEMENTS, &header.id.to_be_bytes()], |row| {
                self.draft.peek(row).is_some()
            });
        Some(Object { key: key.clone(), header, is_packed })
    }

    pub(crate) fn find(&mut self, key: &Bytes) -> Option<Object> {
        self.header(key).or_else(|| self.draft.has(key).then(|| Object::string(key)))
    }

    /// Writes a header. An empty collection is deleted, unless it is a stream.
    pub(crate) fn save(&mut self, object: &Object) {
        if object.is_needed() {
            with_name([HEADERS, &object.key], |row| {
                object.with_encoding(|header| self.draft.put_once(row, header));
            });
        } else {
            self.remove_header(object)
        }
    }

    /// Sets a string, replacing any existing key of any type.
    pub(crate) fn set(&mut self, key: &Bytes, value: &[u8], expiry: Option<u64>) {
        self.set_leased(key, value, 0);
        if expiry.is_some() {
            self.expire(Object::string(key), expiry);
        }
    }

    /// Like [`set`](Self::set), with a lease instead of an expiry.
    pub(crate) fn set_leased(&mut self, key: &Bytes, value: &[u8], lease: u64) {
        self.header(key).inspect(|former| self.remove(former));
        self.draft.put_leased(key, value, lease);
    }

    /// Like [`set`](Self::set), for the copy of a string, without an expiry.
    pub(crate) fn set_copy(&mut self, key: &Bytes, value: &[u8], writer: ValueWriter) {
        self.header(key).inspect(|former| self.remove(former));
        self.draft.put_as(key, value, 0, writer);
    }

    /// Saves an object with a new expiry.
    pub(crate) fn expire(&mut self, mut object: Object, expiry: Option<u64>) {
        if expiry.is_some_and(|expiry| expiry <= self.now) {
            return self.remove(&object);
        }
        self.expiry_row(&object).map(|row| self.draft.remove(&row));
        object.expiry = expiry;
        if let Some(row) = self.expiry_row(&object) {
            self.draft.put(&row, &[]);
        }
        self.save(&object);
    }

    /// Deletes a key. Returns whether it existed.
    pub(crate) fn delete(&mut self, key: &Bytes) -> bool {
        self.find(key).inspect(|object| self.remove(object)).is_some()
    }

    /// Deletes the keys of a lease that has ended, and reports each with this event.
    pub(crate) fn delete_leased(&mut self, keys: &[Bytes], class: Flags, event: &'static str) {
        for key in keys {
            if self.delete(key) {
                self.draft.notify(class, event, key);
            }
        }
    }

    /// Deletes a key that has expired or is evicted.
    pub(crate) fn discard(&mut self, object: &Object) {
        if !self.draft.supports(Feature::LogTime) {
            // Each port has its own clock then. The deletion is a write, so that a port with a
            // slower clock cannot see the key again.
            return self.remove(object);
        }
        let access = std::mem::replace(&mut self.draft.access, DraftAccess::Upkeep);
        self.remove(object);
        let key = self.draft.scoped(object.key.clone());
        self.draft.ended.extend([header_row(&key), key]);
        self.draft.access = access;
    }

    pub(crate) fn remove(&mut self, object: &Object) {
        self.remove_header(object);
        if object.is_packed {
            self.draft.remove(&Pack::row(object.id));
            return;
        }
        if !object.is_collection() {
            self.draft.remove(&object.key);
        }
        let is_logical = self.draft.supports(Feature::LogicalKeys);
        // A staged collection has the header of a string, with an id.
        let has_elements = object.is_collection() || (is_logical && object.id != 0);
        let is_large = object.length > REMOVED_MAX / 2 || self.draft.has_done_enough();
        if has_elements
            && ((is_logical && is_large)
                || self.remove_all(object.element(&[]), REMOVED_MAX) == REMOVED_MAX)
        {
            self.draft.put(&[GARBAGE, &object.id.to_be_bytes()].concat(), &[]);
        }
    }

    pub(crate) fn remove_header(&mut self, object: &Object) {
        self.draft.remove(&header_row(&object.key));
        self.expiry_row(object).map(|row| self.draft.remove(&row));
        if self.draft.supports(Feature::LogicalKeys) && object.is_collection() {
            // Earlier releases could leave a string beneath a collection.
            self.draft.remove(&object.key);
        }
    }

    /// Deletes up to `max` rows with this prefix, and returns their number.
    pub(crate) fn remove_all(&mut self, prefix: Bytes, max: usize) -> usize {
        let rows = self.first_rows(&KeyRange::prefix(prefix), max);
        rows.into_iter().filter(|row| self.draft.remove(row)).count()
    }

    /// Deletes up to `max` rows of garbage, or twice that of a sorted set. Returns false if there is
    /// none. The expiry index of feature level 3 is garbage too.
    pub(crate) fn reclaim(&mut self, max: usize) -> bool {
        self.draft.reclaim_trim(max)
            || self.reclaim_collection(max)
            || self.remove_all(EXPIRIES.into(), max) > 0
    }

    /// Deletes up to `max` elements of a deleted collection. Returns false if there is none.
    pub(crate) fn reclaim_collection(&mut self, max: usize) -> bool {
        let Some(row) = self.first_rows(&KeyRange::prefix(GARBAGE), 1).pop() else { return false };
        if self.remove_all([ELEMENTS, &row[GARBAGE.len()..]].concat().into(), max) < max {
            self.draft.remove(&row);
        }
        true
    }

    pub(crate) fn first_rows(&self, range: &KeyRange, max: usize) -> Vec<Bytes> {
        let rows = self.draft.range(range, false).take(max);
        rows.map(|(row, _)| Bytes::copy_from_slice(row)).collect()
    }
}

/// Whether a name is off limits for Redis clients.
pub(crate) fn is_reserved(key: &[u8]) -> bool {
    key.starts_with(RESERVED) || crate::rows::is_of_system(key)
}
