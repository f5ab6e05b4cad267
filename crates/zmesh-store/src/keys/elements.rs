//! The elements of hashes, lists, sets and sorted sets by name, whether they are in a [`Pack`] or in
//! rows of their own. The name of a list's element is its number.
//!
//! Pure. A collection that outgrows its pack is unpacked by the write that does not fit.

use std::cell::OnceCell;

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::keyspace::{Keyspace, Object};
use crate::kv::command::{KeyRange, Kind};
use crate::rows::layout::{ELEMENTS, Pack, member_hash, with_name};

/// The name of an element. A command that reads and then writes the element hashes it once.
pub(crate) struct ElementName<'a> {
    pub(crate) bytes: &'a [u8],
    hash: OnceCell<u32>,
}

impl<'a> ElementName<'a> {
    pub(crate) fn of(bytes: &'a [u8]) -> Self {
        Self { bytes, hash: OnceCell::new() }
    }
}

impl Object {
    /// Passes on the row of an element.
    #[inline]
    fn with_row<T>(&self, name: &ElementName<'_>, take: impl FnOnce(&[u8]) -> T) -> T {
        let id = self.id.to_be_bytes();
        if self.kind == Kind::List {
            with_name([ELEMENTS, &id, b"l", name.bytes], take)
        } else {
            let hash = name.hash.get_or_init(|| member_hash(name.bytes));
            with_name([ELEMENTS, &id, b"m", &hash.to_be_bytes(), name.bytes], take)
        }
    }
}

impl Keyspace<'_> {
    /// The pack of a collection, unless it has rows.
    pub(crate) fn pack(&self, object: &Object) -> Option<Pack<'_>> {
        let stored = object.is_packed.then(|| self.draft.peek(&Pack::row(object.id)))?;
        let stored = stored.filter(|it| self.draft.visit(crate::draft::LOOKUP + it.len() / 8));
        Some(stored.and_then(Pack::decode).unwrap_or_else(|| Pack::empty(object.kind)))
    }

    pub(crate) fn get_element(&self, object: &Object, name: &ElementName<'_>) -> Option<&[u8]> {
        match self.pack(object) {
            Some(pack) => pack.get(name.bytes).filter(|value| self.draft.spend(value.len())),
            None => object.with_row(name, |row| self.draft.get(row)),
        }
    }

    pub(crate) fn has_element(&self, object: &Object, name: &ElementName<'_>) -> bool {
        match self.pack(object) {
            Some(pack) => pack.get(name.bytes).is_some(),
            None => object.with_row(name, |row| self.draft.has(row)),
        }
    }

    /// Sets an element. The caller keeps the length.
    pub(crate) fn put_element(
        &mut self,
        object: &mut Object,
        name: &ElementName<'_>,
        value: &[u8],
    ) {
        if let Some(pack) = self.pack(object).and_then(|pack| pack.with(name.bytes, Some(value))) {
            return self.draft.put(&Pack::row(object.id), &pack);
        }
        self.unpack(object);
        object.with_row(name, |row| self.draft.put(row, value));
    }

    /// Removes an element, and returns whether it existed. The caller keeps the length.
    pub(crate) fn remove_element(&mut self, object: &Object, name: &ElementName<'_>) -> bool {
        let Some(pack) = self.pack(object) else {
            return object.with_row(name, |row| self.draft.remove(row));
        };
        match pack.get(name.bytes).and_then(|_| pack.with(name.bytes, None)) {
            None => return false,
            Some(_) if pack.iter().nth(1).is_none() => self.draft.clear(&Pack::row(object.id)),
            Some(rest) => self.draft.put(&Pack::row(object.id), &rest),
        }
        true
    }

    /// Gives each element of a packed collection its row.
    pub(crate) fn unpack(&mut self, object: &mut Object) {
        let Some(pack) = self.pack(object) else { return };
        let rows = pack.elements(object.id).into_iter();
        for (row, value) in Vec::from_iter(rows.map(|(row, it)| (row, Bytes::copy_from_slice(it))))
        {
            self.draft.put(&row, &value);
        }
        self.draft.remove(&Pack::row(object.id));
        object.is_packed = false;
    }

    /// Packs a collection if it is small, and none of its rows has been committed.
    pub(crate) fn try_pack(&mut self, object: &mut Object) {
        let prefix = object.element(&[]);
        let rows = KeyRange::prefix(prefix.clone());
        if !self.draft.supports(Feature::LargeRedis)
            || !Pack::may_hold(object.kind, object.length)
            || self.draft.store.rows(&rows, false).any(|(row, _)| row != prefix)
        {
            return;
        }
        let elements = self.draft.range(&rows, false).map(|(row, it)| (&row[prefix.len()..], it));
        if let Some(pack) = Pack::of_elements(object.kind, elements) {
            self.remove_all(prefix, usize::MAX);
            self.draft.put(&Pack::row(object.id), &pack);
            object.is_packed = true;
        }
    }
}
