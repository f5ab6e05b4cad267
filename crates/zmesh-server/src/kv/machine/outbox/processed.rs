//! The records that each consumer group has processed, as runs of offsets.
//!
//! A transaction adds its offset. The relay adds what the consumer group reports as settled around
//! it, which closes the gaps of records that were acknowledged in other ways. So the number of runs
//! depends only on the records that were unsettled.
//!
//! The relay has a deleted consumer group forgotten. Its consumers may not know of the deletion, so
//! the first job of an unknown consumer group must have been [checked](is_checked) since.
//!
//! Pure. Invariant: the runs of one consumer group and epoch neither overlap nor touch.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::Wire;
use crate::kv::command::KeyRange;
use crate::kv::command::outbox::{ClaimedJob, GroupId};
use crate::kv::machine::draft::Draft;
use crate::kv::machine::store::KeyStore;
use crate::kv::outbox::{FORGOTTEN, PROCESSED, number, processed_of};
use crate::log::relayed::Run;

/// Maximum rows that one command forgets.
const FORGOTTEN_MAX: usize = 1_024;

/// Whether a job was processed, or settled in another way.
pub(super) fn contains(store: &KeyStore, job: &ClaimedJob) -> bool {
    let last = store.range(&rows(&prefix(&job.group, job.epoch), job.offset)).next_back();
    last.and_then(|row| offsets_of(row.key(), row.value()))
        .is_some_and(|it| it.contains(&job.offset))
}

/// Whether nothing was forgotten of a consumer group that existed after the revision `checked`.
pub(super) fn is_checked(store: &KeyStore, group: &GroupId, checked: u64) -> bool {
    store.get(&mark(group)).is_some()
        || checked >= number(store.get(FORGOTTEN).map(|it| it.value()))
}

/// Whether a job may have been revoked, and a later one of its key processed, since it was delivered
/// with this count of `revocations` or was last `checked`.
pub(super) fn is_overtaken(
    store: &KeyStore,
    group: &GroupId,
    revocations: u64,
    checked: u64,
) -> bool {
    store
        .get(&mark(group))
        .is_some_and(|it| revocations < number(Some(it.value())) && checked < it.revision)
}

/// Records the revocations that a transaction knew of. Only a recovery of the log lowers them.
pub(super) fn note_revocations(draft: &mut Draft<'_>, group: &GroupId, revocations: u64) {
    if draft.get(&mark(group)).is_some_and(|value| number(Some(value)) != revocations) {
        draft.put(mark(group), Bytes::copy_from_slice(&revocations.to_le_bytes()));
    }
}

/// The consumer groups that have rows.
pub(in crate::kv::machine) fn groups(store: &KeyStore) -> Vec<GroupId> {
    let (mut groups, mut rest) = (Vec::new(), KeyRange::prefix(PROCESSED));
    while let Some(row) = store.range(&rest).next() {
        let group = processed_of(row.key(), row.value()).map(|(group, _)| group);
        let own = || KeyRange::key(Bytes::copy_from_slice(row.key()));
        rest.start = group.as_ref().map_or_else(own, |group| KeyRange::prefix(mark(group))).end;
        groups.extend(group);
        if rest.is_empty() {
            break;
        }
    }
    groups
}

/// Whether a consumer group has processed a job, and was not forgotten.
pub(super) fn is_known(draft: &Draft<'_>, group: &GroupId) -> bool {
    draft.has(&mark(group))
}

/// Adds a run.
pub(super) fn insert(draft: &mut Draft<'_>, group: &GroupId, run: &Run) {
    if run.offsets.is_empty() {
        return;
    }
    if !is_known(draft, group) {
        draft.put(mark(group), Bytes::new());
    }
    let (prefix, mut merged) = (prefix(group, run.epoch), run.offsets.clone());
    let earlier = draft.range(&rows(&prefix, merged.end), true);
    let earlier = earlier.map_while(|(name, value)| offsets_of(name, value));
    for offsets in Vec::from_iter(earlier.take_while(|it| it.end >= run.offsets.start)) {
        draft.change(row(&prefix, offsets.start), None);
        merged = merged.start.min(offsets.start)..merged.end.max(offsets.end);
    }
    draft.put(row(&prefix, merged.start), Bytes::copy_from_slice(&merged.end.to_le_bytes()));
}

/// Removes some rows of a consumer group, its mark first. Returns their number.
pub(super) fn forget(draft: &mut Draft<'_>, group: &GroupId, revision: u64) -> u64 {
    let rows = draft.range(&KeyRange::prefix(mark(group)), false).take(FORGOTTEN_MAX);
    let rows = Vec::from_iter(rows.map(|(row, _)| Bytes::copy_from_slice(row)));
    if !rows.is_empty() {
        draft.put(FORGOTTEN.into(), Bytes::copy_from_slice(&revision.to_le_bytes()));
    }
    let count = rows.len() as u64;
    rows.into_iter().for_each(|row| draft.change(row, None));
    count
}

fn offsets_of(row: &[u8], value: &[u8]) -> Option<Range<u64>> {
    Some(u64::from_be_bytes(*row.last_chunk()?)..number(Some(value)))
}

/// The first row of a consumer group, with which all its other rows start.
fn mark(group: &GroupId) -> Bytes {
    let mut row = BytesMut::from(PROCESSED);
    group.write(&mut row);
    row.freeze()
}

fn prefix(group: &GroupId, epoch: u64) -> Bytes {
    row(&mark(group), epoch)
}

fn row(prefix: &[u8], number: u64) -> Bytes {
    let mut row = BytesMut::from(prefix);
    row.put_u64(number);
    row.freeze()
}

/// The rows of the runs that start at or before `last`.
fn rows(prefix: &[u8], last: u64) -> KeyRange {
    KeyRange::between(row(prefix, 0), [&row(prefix, last)[..], &[0]].concat())
}
