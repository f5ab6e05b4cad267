//! A whole key, assembled from its rows, and what it counts against the store's limit.
//!
//! Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_base::limit::{PACK_BYTES, PACK_ELEMENTS};

use crate::kv::command::{LogTime, ValueWriter};
use crate::kv::layout::{
    HEADER_BYTES, HEADERS, Header, PART_START, Pack, SCORE_OVERHEAD, element_row, score_part,
};
use crate::kv::{Entry, Kind, Page};

/// What the store counts for a row in addition to its name and value.
const ROW_OVERHEAD: usize = 100;

/// An element of a collection as it is stored: its part and its value.
pub(crate) type StoredElement = (Bytes, Bytes);

/// A key of any type.
#[derive(Clone, Debug)]
pub(crate) struct Key {
    pub(crate) name: Bytes,
    pub(crate) value: KeyContent,
    /// In milliseconds since the Unix epoch.
    pub(crate) expires_at: Option<u64>,
    pub(crate) revision: u64,
    /// Like `revision`, but also counts a new expiry time of a string.
    pub(super) written: u64,
    pub(crate) created: u64,
    pub(crate) lease: Option<u64>,
    /// Who wrote a string.
    pub(crate) writer: ValueWriter,
}

/// The content of a key.
#[derive(Clone, Debug)]
pub(crate) enum KeyContent {
    String(Bytes),
    Collection {
        header: Header,
        /// The first page of element rows, if it was read ahead.
        first: Option<Page>,
    },
}

/// The two rows that a key may have. `None` is unknown, and `Some(None)` is known to be absent.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyRows {
    pub(crate) string: Option<Option<Entry>>,
    pub(crate) header: Option<Option<Entry>>,
}

/// The trim rows of a revision.
#[derive(Debug, Default)]
pub(crate) struct Trims {
    /// The exclusive end of each trim, by its start. Both are names of element rows.
    ends: BTreeMap<Bytes, Bytes>,
}

impl KeyRows {
    /// The header, if it is known and valid.
    pub(crate) fn decoded_header(&self) -> Option<Header> {
        Header::decode(&self.header.as_ref()?.as_ref()?.value).ok()
    }

    /// Returns the key that these rows store, or `None` if there is none or it has expired.
    pub(super) fn into_key(self, name: Bytes, time: LogTime) -> Option<Key> {
        let header = self.decoded_header();
        let expiry = header.and_then(|header| header.expiry);
        if expiry.is_some_and(|expiry| time.is_past(expiry)) {
            return None;
        }
        let of_header = self.header.as_ref().and_then(Option::as_ref).map_or(0, |row| row.revision);
        let (row, value) = match header.filter(Header::is_collection) {
            Some(header) => {
                (self.header.flatten()?, KeyContent::Collection { header, first: None })
            }
            None => {
                let row = self.string.flatten()?;
                let value = KeyContent::String(row.value.clone());
                (row, value)
            }
        };
        Some(Key {
            name,
            value,
            expires_at: expiry.map(|expiry| time.to_wall(expiry)),
            revision: row.revision,
            written: row.revision.max(of_header),
            created: row.created,
            lease: row.lease,
            writer: ValueWriter::split(row.version).0,
        })
    }
}

impl Trims {
    pub(crate) fn insert(&mut self, id: u64, start: &[u8], end: &[u8]) {
        self.ends.insert(element_row(id, start), element_row(id, end));
    }

    /// Whether an element was deleted by a trim.
    pub(crate) fn hide(&self, header: &Header, element: &StoredElement) -> bool {
        let (part, value) = element;
        if self.ends.is_empty() {
            return false;
        }
        let scored = (header.kind == Kind::SortedSet).then(|| score_part(part, value)).flatten();
        let row = element_row(header.id, scored.as_deref().unwrap_or(part));
        self.ends.range(..=row.clone()).next_back().is_some_and(|(_, end)| row < *end)
    }
}

/// The bytes that a string counts against the store's limit.
pub(crate) fn string_cost(name_bytes: usize, value_bytes: usize, expires: bool) -> u64 {
    let header = if expires { collection_cost(name_bytes) } else { 0 };
    (name_bytes + value_bytes + ROW_OVERHEAD) as u64 + header
}

/// The bytes that a collection counts against the store's limit, without its elements.
pub(crate) fn collection_cost(name_bytes: usize) -> u64 {
    (HEADERS.len() + name_bytes + HEADER_BYTES + ROW_OVERHEAD) as u64
}

/// The bytes that the elements of one collection count against the store's limit.
#[derive(Debug, Default)]
pub(crate) struct ElementsCost {
    of_rows: u64,
    /// The first elements, for as long as the collection may fit into a pack.
    first: Vec<StoredElement>,
    count: usize,
    /// The number of entries of a score index.
    scores: u64,
}

impl ElementsCost {
    pub(crate) fn add(&mut self, element: &StoredElement) {
        self.of_rows += row_cost(element.0.len() + element.1.len());
        self.count += 1;
        self.scores += u64::from(element.0.starts_with(b"s"));
        if self.count <= 2 * PACK_ELEMENTS && element.0.len() + element.1.len() <= PACK_BYTES {
            self.first.push(element.clone());
        }
    }

    /// The total size. The store packs a small collection into one row.
    pub(crate) fn total(&self, kind: Kind) -> u64 {
        let first = self.first.iter().map(|(part, value)| (&part[..], &value[..]));
        let pack = (self.first.len() == self.count).then(|| Pack::of_elements(kind, first));
        let of_rows = self.of_rows - self.scores * (ROW_OVERHEAD - SCORE_OVERHEAD) as u64;
        pack.flatten().map_or(of_rows, |pack| row_cost(pack.len()))
    }
}

fn row_cost(bytes: usize) -> u64 {
    (PART_START + bytes + ROW_OVERHEAD) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::layout::member_part;

    fn row(value: impl Into<Bytes>) -> Option<Option<Entry>> {
        let key = Bytes::new();
        let value = value.into();
        Some(Some(Entry { key, value, revision: 1, created: 1, version: 1, lease: None }))
    }

    fn key(header: Header, string: Option<Option<Entry>>) -> Option<Key> {
        let time = LogTime { now: 1_000, ahead: 100 };
        KeyRows { string, header: row(header.encode()) }.into_key("k".into(), time)
    }

    #[test]
    fn collection_takes_precedence_over_a_string_of_the_same_name() {
        let found = key(Header { kind: Kind::Hash, ..Header::default() }, row("v")).unwrap();
        assert!(matches!(found.value, KeyContent::Collection { .. }));
    }

    #[test]
    fn expiry_is_in_wall_time_and_expired_keys_are_absent() {
        let expiring = |expiry| Header { expiry: Some(expiry), ..Header::default() };
        assert_eq!(key(expiring(1_500), row("v")).unwrap().expires_at, Some(1_400));
        assert!(key(expiring(999), row("v")).is_none());
        assert!(key(expiring(1_500), Some(None)).is_none(), "a header is not a string");
    }

    #[test]
    fn trim_of_the_score_index_hides_the_member() {
        let mut trims = Trims::default();
        trims.insert(7, b"s\x01", b"s\x03");
        let member = |score: u8| (member_part(b"ann").into(), vec![score; 8].into());
        let set = Header { kind: Kind::SortedSet, id: 7, ..Header::default() };
        assert_eq!([0, 2, 3].map(|it| trims.hide(&set, &member(it))), [false, true, false]);
        assert!(!trims.hide(&Header { id: 8, ..set }, &member(2)));
        assert!(!trims.hide(&Header { kind: Kind::Hash, ..set }, &member(2)));
    }
}
