//! Groups the source's row changes by key, into windows that the target applies atomically.
//!
//! The changes of one revision always share a window. While the mirror lags, several revisions are
//! merged, and only the last state of each key is written.
//!
//! A change of an element or trim row counts only if the collection's header changes in the same
//! revision. Otherwise the source is staging a collection or reclaiming space, which no reader
//! sees. The exception is the rows of a stream's consumer groups, which change without the header.
//!
//! Pure. Invariant: only the last revision of a window has trims, so a patch can apply them last.

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_store::rows::is_of_system;

use crate::kv::command::edit::{CollectionShape, Step};
use crate::kv::layout::{Header, Row};
use crate::kv::whole::KeyRows;
use crate::kv::{Entry, Event, KeyRange, Kind};

/// The maximum number of keys and of bytes in a window of several revisions. One round trip then
/// writes a whole page of changes.
const KEYS_MAX: usize = 4_096;
const BYTES_MAX: usize = 2 << 20;
/// The maximum size of a patch. Every node accepts an edit of this size.
const PATCH_BYTES_MAX: usize = 3 << 20;
/// The size that a changed row counts for in addition to its bytes.
const ROW_BYTES: usize = 64;

/// The state of the source's keys that is needed to interpret their changes.
#[derive(Debug)]
pub(super) struct KeyTracker {
    range: KeyRange,
    /// The header row of each stream, by its id.
    streams: BTreeMap<u64, Entry>,
    /// Whether any key may have a header. If not, no header needs to be looked up.
    has_headers: bool,
}

/// The changes of consecutive revisions.
#[derive(Debug, Default)]
pub(super) struct ChangeWindow {
    /// All changes up to this revision are in this window or an earlier one.
    pub(super) up_to: u64,
    pub(super) changes: BTreeMap<Bytes, MirroredChange>,
    bytes: usize,
    has_trims: bool,
}

/// How one key has changed.
#[derive(Debug, Default)]
pub(super) struct MirroredChange {
    pub(super) rows: KeyRows,
    /// `None` unless the key was the same collection throughout.
    pub(super) patch: Option<Patch>,
}

/// The changed element and trim rows of a collection, by part. `None` is a deleted row.
#[derive(Debug, Default)]
pub(super) struct Patch {
    elements: BTreeMap<Bytes, Option<Bytes>>,
    trims: BTreeMap<Bytes, Option<Bytes>>,
}

impl KeyTracker {
    pub(super) fn new(range: KeyRange) -> Self {
        Self { range, streams: BTreeMap::new(), has_headers: false }
    }

    /// Records a header row that the source has.
    pub(super) fn add_header(&mut self, row: &Entry) {
        self.has_headers = true;
        if let Some(header) = collection(Some(row)).filter(|it| it.kind == Kind::Stream)
            && self.key_of(&row.key).is_some()
        {
            // Copied, so that the entry does not keep its whole page in memory.
            let [key, value] = [&row.key, &row.value].map(|it| Bytes::copy_from_slice(it));
            self.streams.insert(header.id, Entry { key, value, ..row.clone() });
        }
    }

    /// Splits events into windows. The events must be whole revisions, with previous entries.
    pub(super) fn windows(&mut self, events: &[Event]) -> Vec<ChangeWindow> {
        let mut windows: Vec<ChangeWindow> = Vec::new();
        for together in events.chunk_by(|one, next| one.revision == next.revision) {
            let next = self.revision(together);
            match windows.last_mut() {
                _ if next.changes.is_empty() => {}
                Some(last) if last.has_space_for(&next) => last.merge(next),
                Some(_) | None => windows.push(next),
            }
        }
        windows
    }

    /// Returns the window of one revision.
    fn revision(&mut self, events: &[Event]) -> ChangeWindow {
        let mut window = ChangeWindow { up_to: events[0].revision, ..ChangeWindow::default() };
        let owners = self.headers(events, &mut window);
        for event in events {
            let (id, part, is_trim) = match Row::of(&event.key) {
                Row::Element { id, part } => (id, part, false),
                Row::Trim { id, start } => (id, start, true),
                Row::String { .. } => {
                    let Some(key) = self.key_of(&event.key) else { continue };
                    let rows = &mut window.change(key, event).rows;
                    rows.string = Some(event.entry.clone());
                    rows.header =
                        rows.header.take().or_else(|| (!self.has_headers).then_some(None));
                    continue;
                }
                Row::Header { .. } | Row::Other => continue,
            };
            let is_of_group = !is_trim && matches!(part.first(), Some(b'c' | b'g' | b'p'));
            let stream = self.streams.get(&id).filter(|_| is_of_group);
            let key = owners.get(&id).cloned().or_else(|| self.key_of(&stream?.key));
            let Some(key) = key else { continue };
            let change = window.change(key, event);
            if change.rows.header.is_none() {
                change.rows.header = Some(stream.cloned());
                change.patch = Some(Patch::default());
            }
            if let Some(patch) = &mut change.patch {
                let rows = if is_trim { &mut patch.trims } else { &mut patch.elements };
                rows.insert(event.key.slice_ref(part), event.entry.clone().map(|it| it.value));
            }
            window.has_trims |= is_trim;
        }
        window
    }

    /// Adds the header changes of one revision, and returns the name of each changed collection.
    fn headers(&mut self, events: &[Event], window: &mut ChangeWindow) -> BTreeMap<u64, Bytes> {
        let is_header = |event: &&Event| matches!(Row::of(&event.key), Row::Header { .. });
        let headers = events.iter().filter(is_header);
        let headers: Vec<_> = headers.filter_map(|it| Some((self.key_of(&it.key)?, it))).collect();
        // A renamed stream has two changes, ordered by name, so the new name may come first. All
        // old names are therefore removed before any new one is added.
        for before in headers.iter().filter_map(|(_, it)| collection(it.previous.as_ref())) {
            self.streams.remove(&before.id);
        }
        let mut owners = BTreeMap::new();
        for (key, event) in headers {
            event.entry.iter().for_each(|row| self.add_header(row));
            let [before, after] = [&event.previous, &event.entry]
                .map(|row| collection(row.as_ref()).map(|header| header.id));
            owners.extend(after.map(|id| (id, key.clone())));
            let change = window.change(key, event);
            change.rows.header = Some(event.entry.clone());
            change.patch = (after.is_some() && before == after).then(Patch::default);
        }
        owners
    }

    /// The mirrored key whose value or header a row is.
    fn key_of(&self, row: &Bytes) -> Option<Bytes> {
        let is_mirrored = |key: &&[u8]| self.range.contains(key) && !is_of_system(key);
        Row::of(row).key().filter(is_mirrored).map(|key| row.slice_ref(key))
    }
}

impl ChangeWindow {
    /// Returns the change of the key that an event belongs to.
    fn change(&mut self, key: Bytes, event: &Event) -> &mut MirroredChange {
        let value_bytes = event.entry.as_ref().map_or(0, |entry| entry.value.len());
        self.bytes += ROW_BYTES + 2 * event.key.len() + value_bytes;
        self.changes.entry(key).or_default()
    }

    fn has_space_for(&self, next: &Self) -> bool {
        let added = next.changes.keys().filter(|key| !self.changes.contains_key(*key)).count();
        !self.has_trims
            && self.changes.len() + added <= KEYS_MAX
            && self.bytes + next.bytes <= BYTES_MAX
    }

    fn merge(&mut self, next: Self) {
        self.up_to = next.up_to;
        self.has_trims = next.has_trims;
        self.bytes += next.bytes;
        for (key, mut change) in next.changes {
            if let Some(MirroredChange { rows, patch }) = self.changes.remove(&key) {
                change.rows.string = change.rows.string.or(rows.string);
                change.rows.header = change.rows.header.or(rows.header);
                change.patch = patch.zip(change.patch).map(|(mut first, second)| {
                    first.elements.extend(second.elements);
                    Patch { elements: first.elements, trims: second.trims }
                });
            }
            self.changes.insert(key, change);
        }
    }
}

impl Patch {
    /// Whether one edit can hold the patch.
    pub(super) fn fits(&self) -> bool {
        let rows = self.elements.iter().chain(&self.trims);
        let sizes =
            rows.map(|(part, it)| ROW_BYTES + part.len() + it.as_ref().map_or(0, Bytes::len));
        sizes.sum::<usize>() <= PATCH_BYTES_MAX
            && self.trims.values().flatten().all(|end| !end.is_empty())
    }

    pub(super) fn step(&self, key: Bytes, shape: CollectionShape) -> Step {
        let trims = self.trims.clone().into_iter().filter_map(|(start, end)| Some((start, end?)));
        let elements = self.elements.clone().into_iter().collect();
        Step::Patch { key, shape, elements, trims: trims.collect() }
    }
}

/// The header in a row, if it is that of a collection.
fn collection(row: Option<&Entry>) -> Option<Header> {
    Header::decode(&row?.value).ok().filter(Header::is_collection)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::kv::layout::{element_row, header_row, trim_row};

    fn entry(revision: u64, key: &Bytes, value: Bytes) -> Entry {
        Entry { key: key.clone(), value, revision, created: revision, version: 1, lease: None }
    }

    fn event(revision: u64, key: Bytes, value: Option<Bytes>) -> Event {
        let entry = value.map(|value| entry(revision, &key, value));
        Event { revision, key, entry, previous: None }
    }

    /// A change of a stream's header, between two ids. The id 0 stands for no header.
    fn header(revision: u64, key: &str, before: u64, after: u64) -> Event {
        let key = header_row(key.as_bytes());
        let [previous, entry] = [before, after].map(|id| {
            let header = Header { kind: Kind::Stream, id, ..Header::default() };
            (id > 0).then(|| entry(revision, &key, header.encode()))
        });
        Event { revision, key, entry, previous }
    }

    fn element(revision: u64, id: u64, part: &str) -> Event {
        event(revision, element_row(id, part.as_bytes()), Some("v".into()))
    }

    /// Each changed key, with the parts in its patch.
    fn described(tracker: &mut KeyTracker, events: &[Event]) -> Vec<String> {
        let change = |(key, change): (&Bytes, &MirroredChange)| {
            let parts = change.patch.as_ref().map(|it| it.elements.keys().chain(it.trims.keys()));
            let parts = parts.map(|parts| parts.map(|it| it.to_vec()).collect::<Vec<_>>().concat());
            let parts = String::from_utf8(parts.unwrap_or_else(|| b"whole".into())).unwrap();
            format!("{}:{parts}", key.escape_ascii())
        };
        let window =
            |it: &ChangeWindow| it.changes.iter().map(change).collect::<Vec<_>>().join(" ");
        tracker.windows(events).iter().map(window).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(zmesh_base::tier::scale(32, 256)))]

        /// After every window the target has a state that the source once had.
        #[test]
        fn windows_lead_from_revision_to_revision(
            changes in prop::collection::vec((0..3_u64, any::<u8>(), prop::option::of(0..40_000_usize)), 1..400),
        ) {
            let mut revision = 10;
            let events: Vec<_> = changes.into_iter().map(|(more, key, value)| {
                revision += more;
                event(revision, vec![key].into(), value.map(|bytes| vec![b'v'; bytes].into()))
            }).collect();
            let mut source = BTreeMap::new();
            let mut target = BTreeMap::new();
            let mut seen = events.iter().peekable();
            for window in KeyTracker::new(KeyRange::all()).windows(&events) {
                while let Some(event) = seen.next_if(|it| it.revision <= window.up_to) {
                    source.insert(event.key.clone(), Some(event.entry.clone()));
                }
                target.extend(window.changes.into_iter().map(|(key, it)| (key, it.rows.string)));
                prop_assert_eq!(&target, &source);
            }
            prop_assert!(seen.next().is_none(), "changes are missing");
        }
    }

    #[test]
    fn only_a_collection_that_keeps_its_id_is_patched() {
        let events = [
            [element(1, 7, "x1"), header(1, "kept", 7, 7)],
            [element(2, 7, "x2"), header(2, "kept", 7, 7)],
            [element(3, 8, "x1"), header(3, "new", 0, 8)],
            [element(4, 8, "x2"), header(4, "new", 8, 8)],
            [header(5, "back", 9, 0), header(5, "other", 0, 9)],
            [header(6, "back", 0, 9), header(6, "other", 9, 0)],
        ];
        let mut tracker = KeyTracker::new(KeyRange::between("a", "o"));
        assert_eq!(described(&mut tracker, &events.concat()), ["back:whole kept:x1x2 new:whole"]);
    }

    /// An element may be written where a trim was, once the source has reclaimed it.
    #[test]
    fn trim_ends_its_window() {
        let trim = event(1, trim_row(7, b"x0"), Some("x5".into()));
        let reclaimed = event(2, trim_row(7, b"x0"), None);
        let events =
            [header(1, "s", 7, 7), trim, reclaimed, element(3, 7, "x1"), header(3, "s", 7, 7)];
        assert_eq!(described(&mut KeyTracker::new(KeyRange::all()), &events), ["s:x0", "s:x1"]);
    }

    #[test]
    fn consumer_groups_follow_their_stream_without_a_header() {
        let mut tracker = KeyTracker::new(KeyRange::all());
        tracker.windows(&[header(1, "z", 0, 7), header(2, "a", 0, 7), header(2, "z", 7, 0)]);
        let events = [element(3, 7, "p1"), element(3, 7, "x1"), element(3, 8, "p2")];
        assert_eq!(described(&mut tracker, &events), ["a:p1"]);
    }
}
