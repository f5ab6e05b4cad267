//! Which rights the queries of the store need.
//!
//! A list or watch of keys shows what the caller may read. One of rows is denied unless the caller
//! may read all its keys, because dumps and mirrors use it, and must not silently miss any.
//!
//! Pure.

use bytes::Bytes;
use zmesh_commands::log::jobs::owner_of_key;
use zmesh_commands::restriction;
use zmesh_protocol::access::Verb::{Append, Consume, Manage, Read};
use zmesh_protocol::access::{Denied, Ranges, Span};
use zmesh_protocol::replica::merged;

use super::{RightsCheck, StoreInspector};
use crate::codec::Wire;
use crate::kv::command::{DATABASES, KeyRange, RESERVED};
use crate::kv::table::{GetEntry, GetHistory, GetValue, StoreQuery};
use crate::queries::Unwrapped;
use crate::redis::batch::RedisBatch;
use crate::replica::{Checked, Inspector};
use crate::rows::layout::{ELEMENTS, HEADERS, NOTIFICATIONS, Row, TRIMS};
use crate::rows::{REVISIONS, ReadMode};
use zmesh_protocol::internals::*;

impl RightsCheck<'_, '_> {
    pub(super) fn query(&mut self, bytes: &Bytes) -> Checked {
        use StoreQuery as Q;
        let Ok(Unwrapped { query, read_mode, .. }) = Unwrapped::decode(bytes) else {
            return self.unknown(Read).map(|()| None);
        };
        let checked = match query {
            Q::GetEntry(GetEntry { key, .. }) | Q::GetValue(GetValue { key })
                if key.starts_with(NOTIFICATIONS) =>
            {
                self.filter(&KeyRange::all())
            }
            Q::GetEntry(GetEntry { key, .. })
            | Q::GetHistory(GetHistory { key, .. })
            | Q::GetValue(GetValue { key }) => self.read(Row::of(&key).key().unwrap_or(&key)),
            Q::GetEntries(it) => it.keys.iter().try_for_each(|key| self.read(key)),
            Q::GetEvents(it) => self.events(&it.query.range, read_mode),
            Q::ListKeys(it) => self.list(&it.selection.range, read_mode),
            Q::ListLeases(_) => {
                self.restrict();
                Ok(())
            }
            // Every node follows the policy.
            Q::GetPolicy(_) | Q::GetState(_) | Q::GetStoredPolicy(_) | Q::GetUsage(_) => Ok(()),
            Q::CountLimited(_) => Ok(()),
            Q::MergedQueries(_) => return Ok(merged::map(bytes, |part| self.part(part))),
            Q::ReadSpooled(_) => self.spool(),
            Q::QueryBatch(it) => {
                return self.batch(RedisBatch::from_bytes(it.batch), false, RedisBatch::encode);
            }

            Q::CheckTiming(_) | Q::LastDeclaration(_) => {
                self.inspection.require_some(Append, b"", b"")
            }
            Q::ListSchedules(it) if it.with_records => {
                self.restrict().topics = restriction::topics(self.rights(), &[Consume]);
                Ok(())
            }
            Q::CountDelayed(_) | Q::ListBacklogs(_) | Q::ListSchedules(_) => {
                let topics = restriction::topics(self.rights(), &[Append, Consume, Manage]);
                self.restrict().topics = topics;
                Ok(())
            }
            Q::AwaitRelay(it) => {
                let visible = restriction::topics(self.rights(), &[Append, Consume, Manage]);
                if visible.contains(&it.topic) {
                    Ok(())
                } else {
                    self.inspection.require(Consume, &it.topic)
                }
            }
            Q::ReadLane(it) => self.inspection.require(Consume, &it.lane.topic),
            Q::ListFeeds(_) => {
                self.restrict_feeds();
                Ok(())
            }
            Q::ListProcessed(_) | Q::ListProcessors(_) => self.administrator(Read, "the outbox"),

            Q::AtLeast(_)
            | Q::FindScript(_)
            | Q::GetRowEvents(_)
            | Q::KillFoundScript(_)
            | Q::KillScript(_)
            | Q::Logical(_)
            | Q::RestrictedQuery(_)
            | Q::WithWriters(_) => self.unknown(Read),
        };
        checked.map(|()| None)
    }

    /// Checks a query that is merged with others. If it is denied, it is left out, so that its client
    /// sends it alone and learns why.
    fn part(&mut self, query: Bytes) -> Bytes {
        if !StoreQuery::is_mergeable(&query) {
            return Bytes::new();
        }
        let checked = StoreInspector.query(self.inspection, &query);
        let checked = checked.and_then(|it| self.inspection.charge().map(|()| it));
        self.inspection.discard();
        checked.map_or(Bytes::new(), |replaced| replaced.unwrap_or(query))
    }

    fn events(&mut self, range: &KeyRange, read_mode: ReadMode) -> Result<(), Denied> {
        match read_mode {
            ReadMode::Keys => self.filter(range),
            // Redis ports watch these for blocked commands and keyspace notifications.
            ReadMode::Rows
                if [HEADERS, NOTIFICATIONS].iter().any(|it| strip(it, range).is_some()) =>
            {
                self.filter(&KeyRange::all())
            }
            ReadMode::Rows => self.rows(range),
            ReadMode::RowsOfKeys => self.range(Read, range).and_then(|()| self.filter(range)),
        }
    }

    fn list(&mut self, range: &KeyRange, read_mode: ReadMode) -> Result<(), Denied> {
        if read_mode == ReadMode::Keys {
            self.filter(range)
        } else if [ELEMENTS, TRIMS].iter().any(|it| strip(it, range).is_some()) {
            // Only the state tells to which key an element belongs.
            self.filter(&KeyRange::all())
        } else {
            self.rows(range)
        }
    }

    /// Limits the response to the readable keys in `range`, of which there must be some.
    fn filter(&mut self, range: &KeyRange) -> Result<(), Denied> {
        // A producer sees only the results whose keys it knows.
        let is_one = *range == KeyRange::key(range.start.clone());
        let by: &[_] = if is_one { &[Append, Consume] } else { &[Consume] };
        if let Some((verb, topic)) = self.of_jobs(Read, &range.start, by)
            && let Some((prefix, _)) = owner_of_key(&range.start)
            && let all = KeyRange::prefix([prefix.as_bytes(), topic, b"/"].concat())
            && (all.start..=all.end).contains(&range.end)
        {
            let span = Span { start: range.start.clone(), end: range.end.clone() };
            self.restrict().readable = Ranges::new(vec![span]);
            return self.inspection.require(verb, topic);
        }
        self.inspection.require_some(Read, &range.start, &range.end)?;
        let readable = Ranges::new(self.rights().parts(Read, &range.start, &range.end));
        self.restrict().readable = readable;
        Ok(())
    }

    /// Checks a range of strings or of headers. A mirror's note counts as part of its key.
    fn rows(&mut self, range: &KeyRange) -> Result<(), Denied> {
        let has_own_rows = &range.start[..] < DATABASES
            && (range.end.is_empty() || &range.end[..] > RESERVED)
            && !range.is_empty();
        let keys = match strip(HEADERS, range) {
            Some(keys) => keys,
            None if has_own_rows => return self.administrator(Read, "the store's own rows"),
            None => range.clone(),
        };
        let of_notes = strip(REVISIONS, &keys).map(|keys| self.range(Read, &keys));
        of_notes.and_then(Result::ok).map_or_else(|| self.range(Read, &keys), Ok)
    }
}

/// The range without `prefix`, if all its names have that.
fn strip(prefix: &'static [u8], range: &KeyRange) -> Option<KeyRange> {
    let end = match range.end.strip_prefix(prefix) {
        Some(end) if !end.is_empty() => range.end.slice(prefix.len()..),
        None if range.end == KeyRange::prefix(prefix).end => Bytes::new(),
        Some(_) | None => return None,
    };
    range
        .start
        .starts_with(prefix)
        .then(|| KeyRange::between(range.start.slice(prefix.len()..), end))
}
