//! Which rights the queries of the store need.
//!
//! A list or watch of keys shows what the caller may read. One of rows is denied unless the caller
//! may read all its keys, because dumps and mirrors use it, and must not silently miss any.
//!
//! Pure.

use bytes::Bytes;
use zmesh_protocol::access::Verb::{Append, Consume, Manage, Read};
use zmesh_protocol::access::{Denied, Ranges};

use super::super::events::Lens;
use super::super::queries::Request;
use super::Check;
use crate::kv::command::outbox::OutboxQuery;

use crate::kv::command::{DATABASES, KeyRange, Query, RESERVED};
use crate::kv::layout::{ELEMENTS, HEADERS, NOTIFICATIONS, Row, TRIMS};
use crate::kv::mirror::REVISIONS;
use crate::replica::Checked;
use crate::restriction;

impl Check<'_, '_> {
    pub(super) fn query(&mut self, bytes: &Bytes) -> Checked {
        let checked = match Request::decode(bytes) {
            Ok(Request::Batch) => return self.batch(bytes, false),
            Ok(Request::Entries(query)) => query.keys.iter().try_for_each(|key| self.read(key)),
            Ok(Request::Native { query, lens, .. }) => self.native_query(&query, lens),
            Ok(Request::Outbox(query)) => self.outbox_query(&query),
            // Every node follows the policy.
            Ok(Request::Policy | Request::Usage) => Ok(()),
            Err(_) => self.unknown(Read),
        };
        checked.map(|()| None)
    }

    fn native_query(&mut self, query: &Query, lens: Lens) -> Result<(), Denied> {
        match (query, lens) {
            (Query::AtLeast { query, .. }, _) => self.native_query(query, lens),
            (Query::Entry { key, .. } | Query::Get { key }, _)
                if key.starts_with(NOTIFICATIONS) =>
            {
                self.filter(&KeyRange::all())
            }
            (Query::Entry { key, .. } | Query::Get { key } | Query::History { key, .. }, _) => {
                self.read(Row::of(key).key().unwrap_or(key))
            }
            (Query::Events(events), Lens::Keys) => self.filter(&events.range),
            (Query::Events(events), Lens::Rows) => {
                // Redis ports watch these for blocked commands and keyspace notifications.
                if [HEADERS, NOTIFICATIONS].iter().any(|it| strip(it, &events.range).is_some()) {
                    self.filter(&KeyRange::all())
                } else {
                    self.rows(&events.range)
                }
            }
            (Query::Events(events), Lens::RowsOfKeys) => {
                self.range(Read, &events.range)?;
                self.filter(&events.range)
            }
            (Query::Leases { .. }, _) => {
                self.restrict();
                Ok(())
            }
            (Query::List(selection), Lens::Keys) => self.filter(&selection.range),
            (Query::List(selection), Lens::Rows | Lens::RowsOfKeys) => {
                // Only the state tells to which key an element belongs.
                if [ELEMENTS, TRIMS].iter().any(|it| strip(it, &selection.range).is_some()) {
                    self.filter(&KeyRange::all())
                } else {
                    self.rows(&selection.range)
                }
            }
            (Query::State, _) => Ok(()),
        }
    }

    fn outbox_query(&mut self, query: &OutboxQuery) -> Result<(), Denied> {
        match query {
            OutboxQuery::Backlogs { .. } => {
                let topics = restriction::topics(self.rights(), &[Append, Consume, Manage]);
                self.restrict().topics = topics;
            }
            OutboxQuery::Entries { lane, .. } => self.inspection.require(Consume, &lane.topic)?,
            OutboxQuery::Feeds => self.restrict_feeds(),
            OutboxQuery::Groups => self.administrator(Read, "the outbox")?,
        }
        Ok(())
    }

    /// Limits the response to the readable keys in `range`, of which there must be some.
    fn filter(&mut self, range: &KeyRange) -> Result<(), Denied> {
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
