//! What the store decides for a caller with a [`Restriction`]: the use of leases, quotas of bytes,
//! and which keys, changes and feeds it sees.
//!
//! Pure. Invariant: no response has the name of a key that the caller may not read, not even as the
//! start of the next page.

use bytes::Bytes;
use zmesh_base::feature::Feature;
use zmesh_commands::restriction::{ByteAllowance, Restriction, within};
use zmesh_protocol::access::Ranges;

use crate::capacity::quotas::{collection, name};
use crate::draft::RowChanges;
use crate::keys::view::KeyView;
use crate::kv::command::edit::{KvEdit, Step};
use crate::kv::command::outbox::Feed;
use crate::kv::command::{EventQuery, Events, Failure, KeyRange, Operation, Response};
use crate::rows::ReadMode;
use crate::rows::layout::{
    ELEMENTS, NOTIFICATIONS, Row, TRIMS, element_row, header_rows, trim_row,
};
use crate::rows::outbox::entry_of;
use crate::{KvMachine, notifications};

/// In a failure, the number of an operation that no command has. It marks a denial.
pub(crate) const DENIED: u8 = u8::MAX;

impl KvMachine {
    /// Checks that the caller may renew or revoke a lease: it is not another's, and the caller may
    /// write all its keys. One that has no owner must have keys. Other leases do not exist for it.
    pub(crate) fn check_lease(&self, lease: u64) -> Result<(), Response> {
        let Some((restriction, terms)) =
            self.restriction.as_ref().zip(self.leases.open.get(&lease))
        else {
            return Ok(());
        };
        let mut keys = self.leases.attached(lease).peekable();
        let is_own = match terms.owner {
            0 => keys.peek().is_some(),
            owner => owner == restriction.owner,
        };
        if is_own && keys.all(|key| restriction.writable.contains(name(key))) {
            Ok(())
        } else {
            Err(denied(Failure::LeaseUnknown { lease }))
        }
    }

    /// Checks the leases to which an edit attaches keys.
    pub(crate) fn check_attachments(&self, edit: &KvEdit) -> Result<(), Response> {
        let Some(restriction) = &self.restriction else { return Ok(()) };
        for step in edit.steps() {
            if let Step::Operation(Operation::Set { lease: Some(lease), .. }) = step
                && self.leases.open.get(lease).is_some_and(|it| it.owner != restriction.owner)
            {
                self.check_lease(*lease)?;
            }
        }
        Ok(())
    }

    /// Checks the changes of the command that is being applied against its quotas.
    pub(crate) fn check_quotas(&self, changes: &RowChanges) -> Result<(), Response> {
        let Some(restriction) = &self.restriction else { return Ok(()) };
        let is_compact = self.features().has(Feature::LargeRedis);
        let exceeded = self.meter.exceeded(&self.store, &restriction.quotas, changes, is_compact);
        match exceeded.or_else(|| self.exceeded_by_outbox(restriction, changes)) {
            Some(quota) => Err(denied(Failure::Quota { bytes_max: quota.bytes_max })),
            None => Ok(()),
        }
    }

    /// The first quota that the records for the caller's topics have used up, if the changes would
    /// add more. The records of deletions are never refused.
    fn exceeded_by_outbox<'a>(
        &self,
        Restriction { topics, quotas, .. }: &'a Restriction,
        changes: &RowChanges,
    ) -> Option<&'a ByteAllowance> {
        let is_fed = |key| self.index.feeds.of(key).any(|it| topics.contains(it.topic.as_bytes()));
        let mut written = changes.iter().filter(|(_, new)| new.is_some()).map(|(row, _)| row);
        let adds_records = !quotas.is_empty()
            && written.any(|row| match entry_of(row) {
                Some((lane, _)) => !lane.is_acks,
                None => Row::of(row).key().is_some_and(is_fed),
            });
        let overdue = adds_records.then(|| self.overdue_bytes(topics))?;
        quotas.iter().find(|quota| overdue > quota.bytes_max)
    }

    /// Reads a page of the changes that the caller sees.
    pub(crate) fn events(
        &self,
        query: &EventQuery,
        read_mode: ReadMode,
        restriction: Option<&Restriction>,
    ) -> Result<Events, Failure> {
        if self.store.is_compacted(query.from)
            && (restriction.is_none() || read_mode == ReadMode::Keys)
            && let Some(mut found) = self.watched.events(&self.store, query, read_mode)
        {
            found.events.retain(|it| restriction.is_none_or(|own| own.readable.contains(&it.key)));
            return Ok(found);
        }
        let Some(Restriction { readable, .. }) = restriction else {
            return self.store.events(query, read_mode, |_| true);
        };
        let mut found = self.store.events(query, read_mode, |row| match read_mode {
            ReadMode::Keys => Row::of(row).key().is_some_and(|key| readable.contains(key)),
            ReadMode::Rows | ReadMode::RowsOfKeys => {
                shows_row(KeyView::rows(&self.store), readable, row)
            }
        })?;
        let events = found.events.iter_mut().filter(|it| it.key.starts_with(NOTIFICATIONS));
        for entry in events.flat_map(|event| [&mut event.entry, &mut event.previous]).flatten() {
            entry.value = notified(readable, &entry.value);
        }
        Ok(found)
    }

    /// Whether the caller may delete a feed: it could have created it, or there is none.
    pub(crate) fn may_delete_feed(&self, name: &[u8]) -> bool {
        self.restriction.as_ref().is_none_or(|restriction| {
            let is_it = |feed: &Feed| feed.name.as_bytes() == name;
            self.index.feeds.list().iter().all(|it| !is_it(it) || shows_feed(restriction, it))
        })
    }
}

/// The parts of a list's range that the caller sees. In a range of elements or trims, those are the
/// rows of the collections that it may read.
pub(crate) fn listed(view: KeyView<'_>, readable: &Ranges, range: &KeyRange) -> Vec<KeyRange> {
    let row = match &range.start {
        _ if view.reading.is_some() || readable.covers(b"", b"") => return within(readable, range),
        start if start.starts_with(ELEMENTS) => element_row,
        start if start.starts_with(TRIMS) => trim_row,
        _ => return within(readable, range),
    };
    let id_in = |bound: &[u8]| bound.get(ELEMENTS.len()..)?.first_chunk::<8>().copied();
    let first = id_in(&range.start).map_or(0, u64::from_be_bytes);
    let last = id_in(&range.end).map_or(u64::MAX, u64::from_be_bytes);
    let mut ids =
        Vec::from_iter(collections(view, readable).filter(|id| (first..=last).contains(id)));
    ids.sort_unstable();
    ids.dedup();
    let rows = ids.into_iter().map(|id| KeyRange::prefix(row(id, &[])));
    let parts = rows.map(|it| {
        KeyRange::between(it.start.max(range.start.clone()), it.end.min(range.end.clone()))
    });
    parts.filter(|part| !part.end.is_empty() && !part.is_empty()).collect()
}

/// Whether a reader of rows sees the changes of this one. The other elements of a collection change
/// together with its header, which tells whose they are.
fn shows_row(view: KeyView<'_>, readable: &Ranges, row: &[u8]) -> bool {
    match Row::of(row) {
        Row::Header { key } | Row::String { key } => {
            readable.contains(key) || readable.contains(name(key))
        }
        Row::Element { id, part: [b'c' | b'g' | b'p', ..] } => {
            collections(view, readable).any(|readable| readable == id)
        }
        Row::Element { .. } | Row::Trim { .. } => true,
        Row::Other => row.starts_with(NOTIFICATIONS),
    }
}

/// A row of notifications, without the keys that the caller may not read.
pub(crate) fn notified(readable: &Ranges, row: &[u8]) -> Bytes {
    notifications::retain(row, |key| readable.contains(key)).unwrap_or_default()
}

pub(crate) fn shows_feed(restriction: &Restriction, feed: &Feed) -> bool {
    let keys = KeyRange::prefix(feed.prefix.clone());
    restriction.topics.contains(feed.topic.as_bytes())
        && restriction.readable.covers(&keys.start, &keys.end)
}

/// The ids of the collections among `keys`, in a view of rows.
fn collections<'a>(view: KeyView<'a>, keys: &'a Ranges) -> impl Iterator<Item = u64> + 'a {
    let ranges = keys.spans().iter().map(|it| KeyRange::between(it.start.clone(), it.end.clone()));
    let rows =
        ranges.flat_map(move |it| view.store.range_at(&header_rows(&it), view.revision, false));
    rows.filter_map(|(_, header)| collection(header?.value()))
}

/// The owner of what the caller creates; 0 if it is unrestricted.
pub(crate) fn owner(restriction: Option<&Restriction>) -> u64 {
    restriction.map_or(0, |it| it.owner)
}

pub(crate) fn denied(failure: Failure) -> Response {
    Response::Failed { operation: DENIED, failure }
}
