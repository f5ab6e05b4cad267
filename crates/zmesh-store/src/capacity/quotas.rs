//! The size of the keys in the ranges that quotas of bytes limit.
//!
//! A key counts with all its rows, as it does against the store's limit, under the name that it has
//! in its Redis database. A replica measures a range when a command first needs it, and keeps the
//! size up to date from then on.
//!
//! Pure. Invariant: a known size depends only on the current rows, so a replica that has just
//! restored a snapshot decides like one that has applied every command.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use zmesh_commands::restriction::ByteAllowance;
use zmesh_protocol::access::Span;

use crate::draft::{RowChanges, size};
use crate::history::HistoryEvent;
use crate::kv::command::KeyRange;
use crate::mvcc::KeyStore;
use crate::rows::layout::{
    DATABASE_COUNT, ELEMENTS, HEADERS, Header, Row, header_row, header_rows, split_key, stored_key,
    string_rows,
};
use crate::rows::score_index;
use crate::rows::version::Version;

/// The sizes. It is empty, and costs one branch per change, until a command has a quota.
#[derive(Clone, Debug, Default)]
pub(crate) struct QuotaMeter {
    /// A partition of all names: the start of each segment, and its size if that is known.
    segments: BTreeMap<Bytes, Option<i128>>,
    /// The size of the elements with each id.
    elements: BTreeMap<u64, i128>,
    /// The ids of the collections, each with its key.
    collections: BTreeSet<(u64, Bytes)>,
}

impl QuotaMeter {
    /// Measures the keys of the quotas, unless their size is known.
    pub(crate) fn track(&mut self, store: &KeyStore, quotas: &[ByteAllowance]) {
        if self.segments.is_empty() && !quotas.is_empty() {
            self.segments.insert(Bytes::new(), None);
            for prefix in [ELEMENTS, HEADERS] {
                store.range(&KeyRange::prefix(prefix)).for_each(|row| self.replaced(None, row));
            }
            store.unversioned().for_each(|row| self.count_score(row, true));
        }
        let spans = || quotas.iter().flat_map(|quota| quota.keys.spans());
        // A split forgets a size that another of the quotas may need, so all come first.
        for span in spans() {
            self.split(&span.start);
            self.split(&span.end);
        }
        for span in spans() {
            let unknown = self.segments_in(span).filter(|(_, size)| size.is_none());
            for start in Vec::from_iter(unknown.map(|(start, _)| start.clone())) {
                let after = (Bound::Excluded(&start), Bound::Unbounded);
                let end = self.segments.range::<Bytes, _>(after).next().map(|(end, _)| end.clone());
                let size = self.measure(store, &start, &end.unwrap_or_default());
                self.segments.insert(start, Some(size));
            }
        }
    }

    /// Whether [`track`](Self::track) has nothing to measure.
    pub(crate) fn knows(&self, quotas: &[ByteAllowance]) -> bool {
        quotas.iter().flat_map(|quota| quota.keys.spans()).all(|span| {
            [&span.start, &span.end].into_iter().all(|name| self.segments.contains_key(name))
                && self.segments_in(span).all(|(_, size)| size.is_some())
        })
    }

    /// Updates the sizes when a row changes.
    #[inline]
    pub(crate) fn changed(&mut self, event: &HistoryEvent) {
        if self.segments.is_empty() {
            return;
        }
        if event.is_unversioned() {
            self.count_score(event.key(), !event.now.is_clear());
        } else {
            self.replaced(event.replaced(), &event.now);
        }
    }

    fn count_score(&mut self, row: &[u8], is_added: bool) {
        if let Row::Element { id, .. } = Row::of(row) {
            let size = i128::from(score_index::charge(row));
            self.grow(id, if is_added { size } else { -size });
        }
    }

    fn grow(&mut self, id: u64, growth: i128) {
        let size = self.elements.remove(&id).unwrap_or(0) + growth;
        self.elements.extend((size != 0).then_some((id, size)));
        for key in keys_of(&self.collections, id) {
            add(&mut self.segments, key, growth);
        }
    }

    fn replaced(&mut self, before: Option<&Version>, after: &Version) {
        let row = Row::of(after.key());
        let after = Some(after).filter(|it| !it.is_clear());
        let size = |version: Option<&Version>| i128::from(version.map_or(0, Version::charge));
        let mut growth = size(after) - size(before);
        match row {
            Row::Element { id, .. } => self.grow(id, growth),
            Row::Header { key } => {
                if let Some(id) = before.and_then(|it| collection(it.value())) {
                    self.collections.remove(&(id, Bytes::copy_from_slice(key)));
                    growth -= self.size_of(id);
                }
                if let Some(id) = after.and_then(|it| collection(it.value())) {
                    self.collections.insert((id, Bytes::copy_from_slice(key)));
                    growth += self.size_of(id);
                }
                add(&mut self.segments, key, growth);
            }
            Row::String { key } => add(&mut self.segments, key, growth),
            Row::Other | Row::Trim { .. } => {}
        }
    }

    /// The first quota that the changes would exceed. Changes that do not grow its keys never do.
    /// The quotas must be [tracked](Self::track).
    pub(crate) fn exceeded<'a>(
        &self,
        store: &KeyStore,
        quotas: &'a [ByteAllowance],
        changes: &RowChanges,
        is_compact: bool,
    ) -> Option<&'a ByteAllowance> {
        if quotas.is_empty() {
            return None;
        }
        let growths = self.growths(store, changes, is_compact);
        quotas.iter().find(|quota| {
            let counted = growths.iter().filter(|(key, _)| quota.keys.contains(name(key)));
            let growth: i128 = counted.map(|(_, growth)| growth).sum();
            let segments = quota.keys.spans().iter().flat_map(|span| self.segments_in(span));
            let size = || segments.filter_map(|(_, size)| *size).sum::<i128>();
            growth > 0 && size() + growth > i128::from(quota.bytes_max)
        })
    }

    /// By how much the changes grow each key. A key may occur several times.
    fn growths<'a>(
        &'a self,
        store: &KeyStore,
        changes: &'a RowChanges,
        is_compact: bool,
    ) -> Vec<(&'a [u8], i128)> {
        let mut keys = Vec::new();
        let mut elements = BTreeMap::<u64, i128>::new();
        // Elements sort before headers, so their growth is complete when a header needs it.
        for (row, new) in changes.iter() {
            let before = store.get(row);
            let after = new.map(|new| new.value);
            let growth = i128::from(size(row, new, is_compact)) - i128::from(store.charge_of(row));
            match Row::of(row) {
                Row::Element { id, .. } => *elements.entry(id).or_default() += growth,
                Row::Header { key } => {
                    let old = before.and_then(|it| collection(it.value()));
                    let grown = |id| self.size_of(id) + elements.get(&id).copied().unwrap_or(0);
                    let new = after.and_then(collection).map_or(0, grown);
                    keys.push((key, growth + new - old.map_or(0, |id| self.size_of(id))));
                }
                Row::String { key } => keys.push((key, growth)),
                Row::Other | Row::Trim { .. } => {}
            }
        }
        for (id, growth) in elements {
            let unchanged =
                keys_of(&self.collections, id).filter(|key| !changes.contains(&header_row(key)));
            keys.extend(unchanged.map(|key| (key, growth)));
        }
        keys
    }

    /// The size of the keys from `start` to `end`, in all databases.
    fn measure(&self, store: &KeyStore, start: &[u8], end: &[u8]) -> i128 {
        let mut size = 0;
        for database in 0..DATABASE_COUNT {
            let stored = KeyRange::between(
                stored_key(database, start),
                if end.is_empty() {
                    KeyRange::prefix(stored_key(database, b"")).end
                } else {
                    stored_key(database, end)
                },
            );
            let ranges = string_rows(&stored).into_iter().chain([header_rows(&stored)]);
            for row in ranges.filter(|it| !it.is_empty()).flat_map(|it| store.range(&it)) {
                let kind = Row::of(row.key());
                if kind.key().is_some_and(|key| split_key(key).map_or(0, |it| it.0) == database) {
                    let id = collection(row.value()).filter(|_| matches!(kind, Row::Header { .. }));
                    size += i128::from(row.charge()) + id.map_or(0, |id| self.size_of(id));
                }
            }
        }
        size
    }

    /// Starts a segment at `name`. The sizes of both parts of a segment are then unknown.
    fn split(&mut self, name: &Bytes) {
        if !self.segments.contains_key(name) {
            if let Some((_, size)) = self.segments.range_mut::<Bytes, _>(..name).next_back() {
                *size = None;
            }
            self.segments.insert(name.clone(), None);
        }
    }

    fn segments_in<'a>(
        &'a self,
        span: &'a Span,
    ) -> impl Iterator<Item = (&'a Bytes, &'a Option<i128>)> {
        let segments = self.segments.range::<Bytes, _>(&span.start..);
        segments.take_while(move |(start, _)| span.end.is_empty() || **start < span.end)
    }

    fn size_of(&self, id: u64) -> i128 {
        self.elements.get(&id).copied().unwrap_or(0)
    }
}

/// The id of the elements or chunks that a header has, if any.
pub(crate) fn collection(header: &[u8]) -> Option<u64> {
    Header::decode(header)
        .ok()
        .filter(|it| it.is_collection() || it.has_chunks())
        .map(|header| header.id)
}

/// The name of a key in its Redis database.
pub(crate) fn name(key: &[u8]) -> &[u8] {
    split_key(key).map_or(key, |(_, name)| name)
}

/// The keys of a collection: one at most, unless the rows are corrupt.
fn keys_of(collections: &BTreeSet<(u64, Bytes)>, id: u64) -> impl Iterator<Item = &[u8]> {
    let from = collections.range((id, Bytes::new())..);
    from.take_while(move |(other, _)| *other == id).map(|(_, key)| &key[..])
}

fn add(segments: &mut BTreeMap<Bytes, Option<i128>>, key: &[u8], growth: i128) {
    let up_to = (Bound::Unbounded, Bound::Included(name(key)));
    if let Some((_, Some(size))) = segments.range_mut::<[u8], _>(up_to).next_back() {
        *size += growth;
    }
}
