//! The records that each consumer group has processed, as ranges of offsets.
//!
//! A transaction adds its offset. The relay adds what the consumer group reports as settled around
//! it, which closes the gaps of records that were acknowledged in other ways. So nothing is ever
//! forgotten, and the number of ranges depends only on the records that were unsettled.
//!
//! Recovery gives the log a new cluster id, and may lose records whose offsets are then reused. The
//! ranges of another cluster therefore apply only to records that are not newer than they are.
//!
//! Pure. Invariant: the ranges of one consumer group neither overlap nor touch.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use uuid::Uuid;

use crate::codec::Reader;
use crate::kv::command::KeyRange;
use crate::kv::command::outbox::{GroupId, Job, put_group};
use crate::kv::machine::draft::Draft;
use crate::kv::machine::store::Store;
use crate::kv::outbox::PROCESSED;

/// One row.
struct Run {
    offsets: Range<u64>,
    timestamp: u64,
}

/// Whether a job was processed, or settled in another way.
pub(super) fn contains(store: &Store, job: &Job) -> bool {
    let own = prefix(&job.group);
    let mut rest = KeyRange::prefix(own.slice(..own.len() - size_of::<Uuid>()));
    // One round per cluster.
    while let Some(cluster) = store.range(&rest).next().and_then(|it| it.key().get(..own.len())) {
        let last = store.range(&rows(cluster, job.offset)).next_back();
        let run = last.and_then(|row| Run::of(row.key(), row.value()));
        let applies = |run: &Run| own == cluster || job.timestamp <= run.timestamp;
        if run.is_some_and(|run| run.offsets.contains(&job.offset) && applies(&run)) {
            return true;
        }
        rest.start = KeyRange::prefix(Bytes::copy_from_slice(cluster)).end;
        if rest.is_empty() {
            break;
        }
    }
    false
}

/// Adds offsets, none of whose records is newer than `timestamp`.
pub(super) fn insert(draft: &mut Draft<'_>, group: &GroupId, offsets: Range<u64>, timestamp: u64) {
    if offsets.is_empty() {
        return;
    }
    let prefix = prefix(group);
    let earlier = draft.range(&rows(&prefix, offsets.end), true);
    let earlier = earlier.map_while(|(name, value)| Run::of(name, value));
    let touching = Vec::from_iter(earlier.take_while(|run| run.offsets.end >= offsets.start));
    let mut merged = Run { offsets, timestamp };
    for Run { offsets, timestamp } in touching {
        draft.change(row(&prefix, offsets.start), None);
        merged.offsets.start = merged.offsets.start.min(offsets.start);
        merged.offsets.end = merged.offsets.end.max(offsets.end);
        merged.timestamp = merged.timestamp.max(timestamp);
    }
    let value = [merged.offsets.end, merged.timestamp].map(u64::to_le_bytes).concat();
    draft.put(row(&prefix, merged.offsets.start), value.into());
}

/// Removes all ranges of a consumer group, which is a [mistake](crate::mutant).
pub(super) fn forget(draft: &mut Draft<'_>, group: &GroupId) {
    let rows = draft.range(&KeyRange::prefix(prefix(group)), false);
    for row in Vec::from_iter(rows.map(|(row, _)| Bytes::copy_from_slice(row))) {
        draft.change(row, None);
    }
}

impl Run {
    fn of(row: &[u8], mut value: &[u8]) -> Option<Self> {
        let start = u64::from_be_bytes(*row.last_chunk()?);
        Some(Self { offsets: start..value.u64().ok()?, timestamp: value.u64().ok()? })
    }
}

fn prefix(group: &GroupId) -> Bytes {
    let mut prefix = BytesMut::from(PROCESSED);
    put_group(&mut prefix, group);
    prefix.freeze()
}

fn row(prefix: &[u8], start: u64) -> Bytes {
    let mut row = BytesMut::from(prefix);
    row.put_u64(start);
    row.freeze()
}

/// The rows of the ranges that start at or before `last`.
fn rows(prefix: &[u8], last: u64) -> KeyRange {
    KeyRange::between(row(prefix, 0), [&row(prefix, last)[..], &[0]].concat())
}
