//! Pages of changes. Both the size of each response and the work to produce it are bounded.
//!
//! The history holds changes of rows, and positions count those. A reader of logical keys gets one
//! event for each key and revision, or two if a write has found the key expired and created it again.
//!
//! Pure.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::pages::{ENTRY_BYTES, limits};
use crate::history;
use crate::history::archive::ArchivedChange;
use crate::keys::view::FoundKey;
use crate::kv::command::{
    Entry, Event, EventQuery, Events, Failure, KeyRange, PAGE_BYTES_MAX, Position,
};
use crate::mvcc::KeyStore;
use crate::rows::ReadMode;
use crate::rows::layout::{Header, Pack, ROW_BYTES_MAX, Row, header_row, header_rows};
use crate::rows::version::Version;

/// Maximum changes scanned for a page of events.
const SCANNED_MAX: usize = 4_096;

/// A revision, and the ids of the collections of a range whose headers it has changed.
pub(crate) type RowOwners = (u64, BTreeSet<u64>);

/// A key after and before a change.
type KeyTransition<'a> = (&'a [u8], Option<FoundKey<'a>>, Option<FoundKey<'a>>);

impl KeyStore {
    /// Reads a page of changes, starting at the query's position, of the rows that are shown.
    pub(crate) fn events(
        &self,
        query: &EventQuery,
        read_mode: ReadMode,
        is_shown: impl Fn(&[u8]) -> bool,
    ) -> Result<Events, Failure> {
        if !self.is_compacted(query.from) {
            let start = self.event_number(query.from);
            let changes = self.events.range(start, self.events.len());
            return Ok(
                self.page(query, read_mode, is_shown, changes, |at| self.position(start + at))
            );
        }
        let archive = self.archive_of(std::slice::from_ref(&query.range), read_mode);
        let first = archive.map_or(self.first, |archive| archive.first);
        let archive = archive.filter(|_| first == 0 || query.from >= Position::after(first));
        let archive = archive.ok_or(Failure::Compacted { first })?;
        let position = |at| {
            let next = archive.since(query.from).nth(at);
            next.map_or_else(|| Position::after(self.first), ArchivedChange::position)
        };
        let changes = archive.since(query.from).map(|change| &change.event);
        Ok(self.page(query, read_mode, is_shown, changes, position))
    }

    /// Fills a page. `position` returns that of the change which follows so many others.
    fn page<'a>(
        &self,
        query: &EventQuery,
        read_mode: ReadMode,
        is_shown: impl Fn(&[u8]) -> bool,
        changes: impl Iterator<Item = &'a history::HistoryEvent>,
        position: impl FnOnce(usize) -> Position,
    ) -> Events {
        let (limit, bytes_max) = limits(query.limit, query.bytes_max);
        let mut found = Events { revision: self.revision, ..Events::default() };
        let mut bytes = 0;
        let mut passed = 0;
        let mut owners = RowOwners::default();
        for event in changes.take(SCANNED_MAX) {
            if read_mode.may_match(&query.range, event.key()) && is_shown(event.key()) {
                let events = self.events_of(event, query, read_mode, &mut owners);
                bytes += events.iter().map(size).sum::<usize>();
                if !found.events.is_empty() && !events.is_empty() && bytes > bytes_max {
                    break;
                }
                found.events.extend(events);
            }
            passed += 1;
            if found.events.len() >= limit {
                break;
            }
        }
        found.next = position(passed).max(query.from);
        found
    }

    /// What a query shows of a change that [may match](ReadMode::may_match) it. That is usually one
    /// event, which follows the expiry of a key that the change has created again.
    pub(crate) fn events_of(
        &self,
        event: &history::HistoryEvent,
        query: &EventQuery,
        read_mode: ReadMode,
        owners: &mut RowOwners,
    ) -> Vec<Event> {
        let change = match read_mode {
            ReadMode::Keys => self.key_change(event),
            ReadMode::RowsOfKeys if !self.is_owned(event, &query.range, owners) => None,
            ReadMode::Rows | ReadMode::RowsOfKeys => row_change(event),
        };
        let (Some((key, now, before)), revision) = (change, event.revision()) else {
            return Vec::new();
        };
        if let Some(id) = Pack::id_of(key) {
            return self.events_of_pack(id, event, query.wants_previous);
        }
        let is_recreated =
            read_mode == ReadMode::Keys && event.now.version() == 1 && event.replaced().is_some();
        let mut before = before.filter(|_| query.wants_previous);
        let expiry = is_recreated.then(|| self.to_event(revision, key, None, before.take()));
        let mut shown = self.to_event(revision, key, now, before);
        if let Some(entry) = shown.entry.as_mut().filter(|_| read_mode == ReadMode::RowsOfKeys) {
            entry.version = event.now.marked_version;
        }
        expiry.into_iter().chain([shown]).collect()
    }

    /// The changes of the element rows that a pack stands for. The rows of a collection that is
    /// unpacked are deleted here, and written again by the next changes of the revision.
    fn events_of_pack(
        &self,
        id: u64,
        event: &history::HistoryEvent,
        wants_previous: bool,
    ) -> Vec<Event> {
        let now = event.now.unpacked(id);
        let before = event.replaced().map(|it| it.unpacked(id));
        let mut rows = BTreeMap::<_, [Option<&Version>; 2]>::new();
        now.iter().for_each(|row| rows.entry(row.key()).or_default()[0] = Some(row));
        before.iter().flatten().for_each(|row| rows.entry(row.key()).or_default()[1] = Some(row));
        rows.retain(|_, [now, before]| now.map(Version::value) != before.map(Version::value));
        let events = rows.into_iter().map(|(key, versions)| {
            let [now, before] = versions.map(|it| it.map(FoundKey::plain));
            self.to_event(event.revision(), key, now, before.filter(|_| wants_previous))
        });
        events.collect()
    }

    fn to_event(
        &self,
        revision: u64,
        key: &[u8],
        now: Option<FoundKey<'_>>,
        before: Option<FoundKey<'_>>,
    ) -> Event {
        let [entry, previous] =
            [(now, revision), (before, revision - 1)].map(|(found, revision)| {
                let entry = found?.entry(self, revision.max(self.first));
                // Three copies of a long member would not fit into a message.
                Some(if key.len() > ROW_BYTES_MAX {
                    Entry { key: Bytes::new(), ..entry }
                } else {
                    entry
                })
            });
        Event { revision, key: Bytes::copy_from_slice(key), entry, previous }
    }

    /// Whether an events response is worth sending: something matched, or so many other changes
    /// occurred that the client should advance its position.
    pub(crate) fn is_answered(&self, query: &EventQuery, found: &Events) -> bool {
        let passed = self.events.len().saturating_sub(self.event_number(query.from));
        !found.events.is_empty()
            || self.is_compacted(query.from)
            || passed >= self.progress_interval()
    }

    /// A query that starts before this revision may be [answered](Self::is_answered) without a match.
    pub(crate) fn outdated_before(&self) -> u64 {
        let passed = self.events.len().checked_sub(self.progress_interval());
        let late = passed.and_then(|number| self.events.get(number)).map(|event| event.revision());
        let compacted = Some(self.first).filter(|first| *first > 0);
        late.max(compacted).map_or(0, |revision| revision.saturating_add(1))
    }

    /// Reads a key's changes after a revision, oldest first.
    pub(crate) fn history(
        &self,
        key: &[u8],
        after: u64,
        limit: u32,
        read_mode: ReadMode,
    ) -> Events {
        let (limit, bytes_max) = limits(limit, PAGE_BYTES_MAX);
        let next = Position::after(self.revision);
        let mut found = Events { events: Vec::new(), next, revision: self.revision };
        let header = header_row(key);
        let mut bytes = 0;
        let mut own = self.all_versions(key, after).peekable();
        let mut headers =
            self.versions(&header, after).take_while(|_| read_mode == ReadMode::Keys).peekable();
        let rows = std::iter::from_fn(|| {
            let next = own.peek().map_or(u64::MAX, |row| row.revision);
            headers.next_if(|row| row.revision < next).or_else(|| own.next())
        });
        for row in rows {
            let event = self.events.of_revision(row.revision, row.key()).next();
            let change = match event.filter(|event| event.key() == row.key()) {
                Some(event) if read_mode == ReadMode::Keys => self.key_change(event),
                Some(event) => row_change(event),
                // The version is older than the history.
                None if row.key() == key => {
                    Some((key, (!row.is_clear()).then(|| FoundKey::plain(row)), None))
                }
                None => FoundKey::collection(row).map(|found| (key, Some(found), None)),
            };
            let Some((key, now, _)) = change else { continue };
            bytes += key.len() + self.length_at(row, row.revision.max(self.first)) + ENTRY_BYTES;
            let is_full = found.events.len() == limit || bytes > bytes_max;
            if is_full && !found.events.is_empty() {
                found.next = Position { revision: row.revision, ordinal: 0 };
                break;
            }
            found.events.push(self.to_event(row.revision, key, now, None));
        }
        found
    }

    /// The change of a logical key for which this change of a row stands. If a key's string and its
    /// header change together, the row that holds the key afterwards stands for both.
    fn key_change<'a>(&'a self, event: &'a history::HistoryEvent) -> Option<KeyTransition<'a>> {
        let revision = event.revision();
        let row = Row::of(event.key());
        let key = row.key()?;
        let collection =
            |revision| self.get_at(&header_row(key), revision).and_then(FoundKey::collection);
        let string = |revision| self.get_at(key, revision).map(FoundKey::plain);
        if let Row::Header { .. } = row {
            let now = FoundKey::collection(&event.now);
            let before = event.replaced().and_then(FoundKey::collection);
            let is_replaced = || string(revision).is_some_and(|it| it.row.revision == revision);
            let stands = now.is_some() || (before.is_some() && !is_replaced());
            return stands.then(|| (key, now, before.or_else(|| string(revision - 1))));
        }
        let (_, now, before) = row_change(event)?;
        match now {
            Some(_) => Some((key, now, before.or_else(|| collection(revision - 1)))),
            None => collection(revision).is_none().then_some((key, None, before)),
        }
    }

    /// Whether a changed row may belong to a key in the range. An element does if the header of its
    /// collection changed in the same revision.
    fn is_owned(
        &self,
        event: &history::HistoryEvent,
        range: &KeyRange,
        owners: &mut RowOwners,
    ) -> bool {
        let id = match Row::of(event.key()) {
            // Consumer groups change without the header of their stream.
            Row::Element { part: [b'c' | b'g' | b'p', ..], .. } => return true,
            Row::Element { id, .. } | Row::Trim { id, .. } => id,
            Row::String { .. } | Row::Header { .. } | Row::Other => return true,
        };
        if owners.0 != event.revision() {
            let rows = header_rows(range);
            let changed = self.events.of_revision(event.revision(), &rows.start);
            let headers = changed.take_while(|it| rows.contains(it.key()));
            let ids = headers.filter_map(|it| Some(Header::decode(it.now.value()).ok()?.id));
            *owners = (event.revision(), ids.collect());
        }
        owners.1.contains(&id)
    }

    pub(crate) fn is_compacted(&self, from: Position) -> bool {
        self.first > 0 && from < Position::after(self.first)
    }

    /// The number of non-matching changes after which a waiting query gets an empty response that
    /// advances its position. This happens well before compaction reaches the old position.
    fn progress_interval(&self) -> usize {
        let half = usize::try_from(self.limits.history_changes_max / 2).unwrap_or(SCANNED_MAX);
        half.clamp(1, SCANNED_MAX)
    }

    /// The history index of the first event at or after `position`.
    fn event_number(&self, position: Position) -> usize {
        let first = self.events.position_of(position.revision);
        let ordinal = usize::try_from(position.ordinal).unwrap_or(usize::MAX);
        match ordinal {
            0 => first,
            _ => {
                let end = self.events.position_of(position.revision.saturating_add(1));
                first.saturating_add(ordinal).min(end)
            }
        }
    }

    /// The position of the event at a history index, or the position after the last event.
    fn position(&self, number: usize) -> Position {
        let Some(event) = self.events.get(number) else {
            return Position::after(self.revision);
        };
        let first = self.events.position_of(event.revision());
        let ordinal = u32::try_from(number - first).unwrap_or(u32::MAX);
        Position { revision: event.revision(), ordinal }
    }
}

/// The change of a row, unless the row exists neither before nor after it.
fn row_change(event: &history::HistoryEvent) -> Option<KeyTransition<'_>> {
    let now = Some(&event.now).filter(|now| !now.is_clear()).map(FoundKey::plain);
    let before = event.replaced().map(FoundKey::plain);
    (now.is_some() || event.has_existed()).then_some((event.key(), now, before))
}

/// About the size of an event in a response.
pub(crate) fn size(event: &Event) -> usize {
    let entries = [&event.entry, &event.previous].into_iter().flatten();
    event.key.len() + entries.map(|it| it.value.len() + it.key.len() + ENTRY_BYTES).sum::<usize>()
}
