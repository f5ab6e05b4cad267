//! The records that each consumer group has processed, as runs of offsets.
//!
//! A transaction adds its offset. The relay adds what the consumer group reports as settled around
//! it, which closes the gaps of records that were acknowledged in other ways. So the number of runs
//! depends only on the records that were unsettled. Each record that waits behind a blocked key ends
//! a run, so a row holds many, at about two bytes each.
//!
//! The relay has a deleted consumer group forgotten. Its consumers may not know of the deletion, so
//! the first job of an unknown consumer group must have been [checked](is_checked) since.
//!
//! # Example
//!
//! ```text
//! transactions process 5, 6 and 9            5..7  9..10
//! a consumer acknowledges 7 only in the log  5..7  9..10
//! the relay reports 5..8 as settled          5..8  9..10
//! a transaction processes 8                  5..10
//! ```
//!
//! Pure. Invariant: the runs of one consumer group and epoch neither overlap nor touch, unless
//! their rows are corrupt.

use std::cmp::Reverse;
use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use zmesh_base::feature::Feature;
use zmesh_base::limit::MIRROR_JOB_BYTES;

use crate::codec::Wire;
use crate::draft::Draft;
use crate::keys::view::KeyView;
use crate::kv::command::KeyRange;
use crate::kv::command::outbox::{ClaimedJob, GroupId};
use crate::log::relayed::Run;
use crate::mvcc::KeyStore;
use crate::rows::outbox::{FORGOTTEN, PROCESSED, number, processed_of, runs_of, runs_value};
use crate::rows::version::Version;

/// Maximum rows that one command forgets.
const FORGOTTEN_MAX: usize = 1_024;
/// The most runs in a row, which every transaction rewrites.
const ROW_RUNS_MAX: usize = 256;
/// What a row counts at least when a mirror copies it, so that their names fit into a message.
const COPIED_ROW_BYTES_MIN: usize = 32;

/// Whether a job was processed, or settled in another way.
pub(super) fn contains(store: &KeyStore, job: &ClaimedJob) -> bool {
    let last = store.range(&rows(&prefix(&job.group, job.epoch), job.offset)).next_back();
    last.is_some_and(|row| runs_of(row.key(), row.value()).any(|it| it.contains(&job.offset)))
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
        draft.put(&mark(group), &revocations.to_le_bytes());
    }
}

/// The consumer groups that have rows.
pub(crate) fn groups(store: &KeyStore) -> Vec<GroupId> {
    let mut groups = Vec::new();
    let mut rest = KeyRange::prefix(PROCESSED);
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

/// Makes all consumer groups with this name unknown, so that their next jobs must be
/// [checked](is_checked). The jobs of one that has been moved then turn out to be stale.
pub(super) fn fence(draft: &mut Draft<'_>, group: &GroupId, revision: u64) -> u64 {
    let marks = marks_of_name(draft, group);
    marks.iter().for_each(|mark| draft.clear(mark));
    draft.put(FORGOTTEN, &revision.to_le_bytes());
    marks.len() as u64
}

/// The first job under a new id shows a move, even if its client has not reported it.
pub(super) fn fence_predecessors(draft: &mut Draft<'_>, group: &GroupId, revision: u64) {
    if draft.supports(Feature::JobControl)
        && !is_known(draft, group)
        && !marks_of_name(draft, group).is_empty()
    {
        fence(draft, group, revision);
    }
}

fn marks_of_name(draft: &Draft<'_>, group: &GroupId) -> Vec<Bytes> {
    let own = mark(group);
    let rows = draft.range(&KeyRange::prefix(own.slice(..own.len() - size_of::<u64>())), false);
    rows.filter(|(row, _)| row.len() == own.len())
        .map(|(row, _)| Bytes::copy_from_slice(row))
        .collect()
}

/// Adds a run.
pub(super) fn insert(draft: &mut Draft<'_>, group: &GroupId, run: &Run) {
    if run.offsets.is_empty() {
        return;
    }
    if !is_known(draft, group) {
        draft.put(&mark(group), &[]);
    }
    let prefix = prefix(group, run.epoch);
    let new = &run.offsets;
    let runs_max = if draft.supports(Feature::LargeRedis) { ROW_RUNS_MAX } else { 1 };
    let mut runs = Vec::new();
    let mut replaced = Vec::new();
    // Collect the rows that the run may touch, going backwards from its end.
    for (name, value) in draft.range(&rows(&prefix, new.end), true) {
        let own = Vec::from_iter(runs_of(name, value));
        let is_earlier = own.iter().all(|it| it.end < new.start);
        // The last row before the run takes it, if it has space and no other row does.
        if is_earlier && !(replaced.is_empty() && own.len() < runs_max) {
            break;
        }
        replaced.push(row(&prefix, own[0].start));
        runs.splice(..0, own);
    }
    // Replace all runs that overlap or touch the new one by their union.
    let touching = runs.extract_if(.., |it| it.end >= new.start && it.start <= new.end);
    let merged = touching.fold(new.clone(), |all, it| all.start.min(it.start)..all.end.max(it.end));
    runs.insert(runs.partition_point(|it| it.start < merged.start), merged);
    replaced.into_iter().for_each(|row| draft.clear(&row));
    // Equal parts, so that runs which are added in the middle leave no nearly empty rows.
    for part in runs.chunks(runs.len().div_ceil(runs.len().div_ceil(runs_max))) {
        debug_assert!(part.len() <= runs_max, "the feature level limits the runs in a row");
        draft.put(&row(&prefix, part[0].start), &runs_value(&part[0], &part[1..]));
    }
}

/// The rows with one run each that a row stands for, which is how the releases read it.
pub(crate) fn unpacked(packed: &Version) -> Vec<Version> {
    let prefix = &packed.key()[..packed.key().len() - size_of::<u64>()];
    let single = |run: Range<u64>| packed.renamed(&row(prefix, run.start), &runs_value(&run, &[]));
    runs_of(packed.key(), packed.value()).map(single).collect()
}

pub(crate) fn is_packed(row: &Version) -> bool {
    row.key().starts_with(PROCESSED) && row.value().len() > size_of::<u64>()
}

/// The rows that a mirror copies, in order, and whether it lacks some. Those have not changed for
/// longest, so the copied consumer group is the most likely to have settled their jobs.
pub(crate) fn newest_rows(view: KeyView<'_>) -> (Vec<(Bytes, Bytes)>, bool) {
    let rows = view.range(&KeyRange::prefix(PROCESSED), false).filter_map(|it| Some(it.1?.row));
    let mut rows = Vec::from_iter(rows);
    let mut bytes = 0;
    rows.sort_by_key(|row| Reverse(row.revision));
    rows.retain(|row| {
        bytes += row.value().len().max(COPIED_ROW_BYTES_MIN);
        bytes <= MIRROR_JOB_BYTES
    });
    rows.sort_unstable_by_key(|row| row.key());
    let copy = |row: &Version| [row.key(), row.value()].map(Bytes::copy_from_slice).into();
    (rows.into_iter().map(copy).collect(), bytes > MIRROR_JOB_BYTES)
}

/// Removes some rows of a consumer group, its mark first. Returns their number.
pub(super) fn forget(draft: &mut Draft<'_>, group: &GroupId, revision: u64) -> u64 {
    let rows = draft.range(&KeyRange::prefix(mark(group)), false).take(FORGOTTEN_MAX);
    let rows = Vec::from_iter(rows.map(|(row, _)| Bytes::copy_from_slice(row)));
    if !rows.is_empty() {
        draft.put(FORGOTTEN, &revision.to_le_bytes());
    }
    let count = rows.len() as u64;
    rows.into_iter().for_each(|row| draft.clear(&row));
    count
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
