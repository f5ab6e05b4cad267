//! Tells the replica what each watch waits for, and polls the watches that it selects.
//!
//! Pure.

use bytes::Bytes;
use zmesh_base::feature::Feature;
use zmesh_commands::restriction::Restriction;
use zmesh_replica::__private::{Watch, Watchable};

use super::Unwrapped;
use crate::kv::command::{EventQuery, KeyRange, Position, Response};
use crate::kv::table::{GetEvents, StoreQuery};
use crate::rows::ReadMode;
use crate::rows::layout::Row;
use crate::{KvMachine, failed};

impl KvMachine {
    /// Answers a watch if there is anything to tell. It matches no change before `from`.
    pub(crate) fn poll_events(
        &self,
        query: &EventQuery,
        read_mode: ReadMode,
        restriction: Option<&Restriction>,
        from: Position,
        now: Option<u64>,
    ) -> Option<Bytes> {
        if self.features().has(Feature::LogTime) {
            self.watched.polled(query, read_mode, now.unwrap_or(0).max(self.time.now));
        }
        match self.events(&EventQuery { from, ..query.clone() }, read_mode, restriction) {
            Ok(found) if !self.store.is_answered(query, &found) => None,
            found => Some(found.map_or_else(failed, Response::Events).encode()),
        }
    }
}

// A standby takes its history from another store, so each of its watches is polled in full.
impl Watchable for KvMachine {
    fn watch_of(&self, query: &Bytes) -> Option<Watch> {
        // Without its restriction, a query matches more changes.
        let query = query.slice_ref(Restriction::skip(query));
        let Unwrapped { query, read_mode, .. } = Unwrapped::decode(&query).ok()?;
        let StoreQuery::GetEvents(GetEvents { query }) = query else { return None };
        let prefix = match read_mode {
            ReadMode::Keys | ReadMode::Rows => common_prefix(&query.range),
            // The row of an element does not name its key.
            ReadMode::RowsOfKeys => Bytes::new(),
        };
        Some(Watch { prefix, from: query.from.revision })
    }

    fn last_revision(&self) -> u64 {
        if self.standby.is_some() { 0 } else { self.store.revision }
    }

    fn changed_keys(&self, since: u64, see: &mut dyn FnMut(&[u8])) {
        for event in self.store.events.newest().take_while(|event| event.revision() > since) {
            let row = event.key();
            see(row);
            if let Some(key) = Row::of(row).key().filter(|key| *key != row) {
                see(key);
            }
        }
    }

    fn outdated_before(&self) -> u64 {
        if self.standby.is_some() { u64::MAX } else { self.store.outdated_before() }
    }

    fn poll_watch(&self, query: &Bytes, since: u64, now: Option<u64>) -> Option<Bytes> {
        let (restriction, query) = Unwrapped::restricted(query);
        let Unwrapped { query, read_mode, .. } = query.ok()?;
        let StoreQuery::GetEvents(GetEvents { query }) = query else { return None };
        let from = query.from.max(Position::after(since.min(self.last_revision())));
        self.poll_events(&query, read_mode, restriction.as_ref(), from, now)
    }
}

/// What all keys of a range start with.
fn common_prefix(range: &KeyRange) -> Bytes {
    let KeyRange { start, end } = range;
    let end_of_prefix = KeyRange::prefix(start.clone()).end;
    if end_of_prefix.is_empty() || (!end.is_empty() && *end <= end_of_prefix) {
        return start.clone();
    }
    start.slice(..start.iter().zip(end.iter()).take_while(|(left, right)| left == right).count())
}
