//! The store's contents at one revision, as logical keys or as the rows that hold them.
//!
//! Pure.

use std::borrow::Cow;

use bytes::Bytes;
use zmesh_commands::internals::*;

use crate::clock::ClockReading;
use crate::kv::command::{Annotation, Entry, KeyRange, Kind, is_internal};
use crate::mvcc::{KeyStore, RowsOfKey};
use crate::rows::layout::{HEADERS, Header, Row, header_rows, string_rows, with_name};
use crate::rows::merge::merged;
use crate::rows::version::Version;

/// A read-only view of the store.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyView<'a> {
    pub(crate) store: &'a KeyStore,
    pub(crate) revision: u64,
    /// The time that decides which keys have expired, or `None` for a view of rows.
    pub(crate) reading: Option<&'a ClockReading>,
    /// False if no key has a header, which saves a lookup.
    pub(crate) has_headers: bool,
    /// Whether the entries of a page have [marked versions](crate::kv::command::ValueWriter).
    pub(crate) shows_writers: bool,
}

/// A key, with the row that holds its revision: its value, or the header of a collection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FoundKey<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) row: &'a Version,
    pub(crate) header: Header,
}

impl<'a> KeyView<'a> {
    /// The current rows.
    pub(crate) fn rows(store: &'a KeyStore) -> Self {
        Self {
            store,
            revision: store.revision,
            reading: None,
            has_headers: true,
            shows_writers: false,
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<FoundKey<'a>> {
        if self.reading.is_some() && is_internal(key) {
            return None;
        }
        let (own, header) = if self.reading.is_none() || !self.has_headers {
            (self.row(key), None)
        } else if self.revision == self.store.revision {
            let RowsOfKey { own, header, .. } = self.store.rows_of(key);
            (own, header)
        } else {
            (self.row(key), with_name([HEADERS, key], |row| self.row(row)))
        };
        match header {
            Some(header) => self.with_header(header, || own),
            None => own.map(FoundKey::plain),
        }
    }

    /// The names in a range, each with its key if that exists in this view.
    pub(crate) fn range(
        self,
        range: &KeyRange,
        is_reverse: bool,
    ) -> impl Iterator<Item = (&'a [u8], Option<FoundKey<'a>>)> + use<'a> {
        let nothing = || KeyRange::between("1", "0");
        let (mut strings, headers) = match self.reading {
            Some(_) => (string_rows(range), header_rows(range)),
            None => ([range.clone(), nothing()], nothing()),
        };
        if is_reverse {
            strings.reverse();
        }
        let rows = move |range: KeyRange| self.store.range_at(&range, self.revision, is_reverse);
        let strings =
            strings.into_iter().flat_map(rows).map(|(key, it)| (key, it.map(FoundKey::plain)));
        let headers = rows(headers).filter_map(move |(name, row)| {
            let key = Row::of(name).key()?;
            Some((
                key,
                row.map_or_else(
                    || self.row(key).map(FoundKey::plain),
                    |it| self.with_header(it, || self.row(key)),
                ),
            ))
        });
        merged(headers, strings, is_reverse)
    }

    /// The names of the keys in a range, in order.
    pub(crate) fn keys(self, range: &KeyRange) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.range(range, false).filter_map(|(_, found)| Some(found?.key))
    }

    /// The value of a string.
    pub(crate) fn value(&self, found: FoundKey<'a>) -> Option<Cow<'a, [u8]>> {
        (!found.header.is_collection()).then(|| self.store.value_at(found.row, self.revision))
    }

    pub(crate) fn entry(&self, found: FoundKey<'_>) -> Entry {
        found.entry(self.store, self.revision)
    }

    /// About the size of a key with its value.
    pub(crate) fn size(&self, found: FoundKey<'_>) -> usize {
        found.key.len() + self.store.length_at(found.row, self.revision)
    }

    fn row(&self, name: &[u8]) -> Option<&'a Version> {
        if self.revision == self.store.revision {
            self.store.get(name)
        } else {
            self.store.get_at(name, self.revision)
        }
    }

    fn with_header(
        &self,
        row: &'a Version,
        own: impl FnOnce() -> Option<&'a Version>,
    ) -> Option<FoundKey<'a>> {
        let key = Row::of(row.key()).key()?;
        let header = Header::decode(row.value()).unwrap_or_default();
        if self.reading.is_some_and(|reading| reading.is_past(header.expiry)) {
            return None;
        }
        FoundKey::collection(row).or_else(|| Some(FoundKey { key, row: own()?, header }))
    }
}

impl<'a> FoundKey<'a> {
    /// A row as a key without attributes.
    pub(crate) fn plain(row: &'a Version) -> Self {
        Self { key: row.key(), row, header: Header::default() }
    }

    /// The collection whose header this row is, if any.
    pub(crate) fn collection(row: &'a Version) -> Option<Self> {
        let Row::Header { key } = Row::of(row.key()) else { return None };
        let header = Header::decode(row.value()).ok().filter(Header::is_collection)?;
        Some(Self { key, row, header })
    }

    /// The entry of a key that was found at this revision.
    pub(crate) fn entry(&self, store: &KeyStore, revision: u64) -> Entry {
        let value = if self.header.is_collection() {
            self.header.kind.describe(self.header.length as u64)
        } else {
            store.value_at(self.row, revision).into_owned().into()
        };
        Entry { value, ..self.entry_without_value() }
    }

    pub(crate) fn entry_without_value(&self) -> Entry {
        Entry {
            key: Bytes::copy_from_slice(self.key),
            value: Bytes::new(),
            revision: self.row.revision,
            created: self.row.created,
            version: self.row.version(),
            lease: Some(self.row.lease).filter(|lease| *lease != 0),
        }
    }

    /// The key's attributes as the entry at `position` of a response, unless it has none.
    pub(crate) fn annotation(&self, position: usize) -> Option<Annotation> {
        let Header { kind, expiry, length, .. } = self.header;
        let length = if kind == Kind::String { 0 } else { length as u64 };
        let position = u32::try_from(position).ok()?;
        (kind != Kind::String || expiry.is_some()).then_some(Annotation {
            position,
            kind,
            expiry,
            length,
        })
    }
}
