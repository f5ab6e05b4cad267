//! The queries of topics with a subject index.
//!
//! Pure, except that the [`AppliedLog`] may read from disk.

use std::ops::Range;

use bytes::Bytes;

use crate::codec::Wire;
use crate::consumers::Groups;
use crate::log::Refusal;
use crate::log::batch::Batch;
use crate::log::subjects::{
    DueWork, FilteredGroup, FoundPage, ReadyGroups, RecordSearch, SubjectCounts, SubjectFilter,
    SubjectStatus,
};
use crate::log::table::{CountSubjects, FindRecords, ListFiltered, ListPresent, ReadOffsets};
use crate::machine::{LogMachine, scan};
use crate::replica::AppliedLog;

/// In place of a topic's id: whichever topic has the name.
const ANY_ID: u64 = 0;
/// The most runs of offsets in one response.
const RUNS_MAX: usize = 65_536;
/// A stretch of so many offsets without a gap is recognized by its count, without a visit to each row.
const STRETCH_OFFSETS: u64 = 16_384;
/// The most items of each kind of due work in one response.
const WORK_MAX: usize = 256;
/// What a counted subject takes in a response besides its name: the name's length, and the count.
const COUNT_BYTES: usize = size_of::<u32>() + size_of::<u64>();

impl LogMachine {
    /// The options and the size of a topic's subject index.
    pub(in crate::machine) fn subject_status(
        &self,
        name: &Bytes,
    ) -> Result<SubjectStatus, Refusal> {
        let (topic, index) = self.indexed(name, ANY_ID)?;
        Ok(topic.subject_status(index))
    }

    /// Finds offsets in the index, and reads a page of their records from the Raft log.
    pub(in crate::machine) fn find_records(
        &self,
        query: &FindRecords,
        past: &dyn AppliedLog,
    ) -> Result<FoundPage, Refusal> {
        let (topic, index) = self.indexed(&query.topic, ANY_ID)?;
        let rows = &index.rows;
        let filter = &query.filter;
        let end = topic.end();
        // A search either lists all its offsets, or names a range, which is then walked only
        // as far as the page reaches.
        let (listed, range) = match query.search {
            RecordSearch::From(from) => (Vec::new(), from..end),
            RecordSearch::Since(time) => (Vec::new(), rows.offset_at(time, end)..end),
            RecordSearch::Last => (Vec::from_iter(rows.last_matching(filter)), end..end),
            RecordSearch::LastOfEach { from, until } => {
                let mut last_offsets = rows.last_of_each(filter, until);
                last_offsets.retain(|offset| *offset >= from);
                (last_offsets, end..end)
            }
        };
        let mut total = listed.len() as u64;
        // Counting covers the whole range, and so may cost far more than the page.
        if query.counts {
            total += rows.count_matching(filter, range.clone());
        }
        let in_range = rows.matching(filter, range).map(|(offset, _)| offset);
        // An empty page means that nothing matches, so no limit may cause one.
        let records_max = query.records_max.max(1) as usize;
        let offsets = listed.into_iter().chain(in_range).take(records_max);
        let (_handled, batches) = scan::pick(topic, offsets, query.bytes_max, past)?;
        Ok(FoundPage { batches, total })
    }

    /// Reads records that a consumer has taken. Returns how many of the offsets it has handled too.
    pub(in crate::machine) fn read_offsets(
        &self,
        query: ReadOffsets,
        past: &dyn AppliedLog,
    ) -> Result<(u64, Vec<Batch>), Refusal> {
        // An answer without the records would tell the consumer that they are gone.
        if self.lacks_offsets(&query) {
            // This replica lacks the newest entries, not old ones, so there is no first to name.
            return Err(Refusal::Behind { first: 0 });
        }
        let (topic, _) = self.indexed(&query.topic, query.id)?;
        scan::pick(topic, query.offsets.into_iter(), query.bytes_max, past)
    }

    /// Whether this replica has the topic's name, but has yet to apply what the query asks for.
    pub(in crate::machine) fn lacks_offsets(&self, query: &ReadOffsets) -> bool {
        let Some(topic) = self.topics.get(&*query.topic) else { return false };
        // Ids rise, so the topic was recreated in an entry that this replica has not applied.
        if topic.id < query.id {
            return true;
        }
        let is_same_topic = query.id == ANY_ID || query.id == topic.id;
        // The offsets rise too, so the last one decides.
        let is_beyond_end = query.offsets.last().is_some_and(|last| *last >= topic.end());
        is_same_topic && is_beyond_end
    }

    /// A page of the subjects that match a filter, each with its number of records.
    pub(in crate::machine) fn count_subjects(
        &self,
        query: &CountSubjects,
    ) -> Result<SubjectCounts, Refusal> {
        let (_, index) = self.indexed(&query.topic, ANY_ID)?;
        let rows = &index.rows;
        let subject_ids = rows.resolve(&query.filter);
        let skip = usize::try_from(query.skip).unwrap_or(usize::MAX);
        let wanted = subject_ids.iter().skip(skip).take(query.limit as usize);
        let counts = wanted.map(|id| (Bytes::copy_from_slice(rows.name(*id)), rows.count_of(*id)));
        let page = scan::one_page(counts, |(subject, _)| subject.len() + COUNT_BYTES);
        Ok(SubjectCounts { rows: page, total: subject_ids.len() as u64 })
    }

    /// The runs of offsets that still have a record, for a compaction round to keep.
    pub(in crate::machine) fn list_present(
        &self,
        query: &ListPresent,
    ) -> Result<Vec<Range<u64>>, Refusal> {
        let (_, index) = self.indexed(&query.topic, query.id)?;
        let rows = &index.rows;
        let every_subject = SubjectFilter::default();
        let mut runs = Vec::new();
        let mut from = query.from;
        // A run may continue in the next stretch. It is known to be whole only once another has
        // begun, so this collects more runs than it returns.
        while runs.len() <= RUNS_MAX {
            let Some((start, _)) = rows.keys(from..u64::MAX).next() else { break };
            let end = (start / STRETCH_OFFSETS + 1).saturating_mul(STRETCH_OFFSETS);
            let has_no_gap = rows.count_matching(&every_subject, start..end) == end - start;
            if has_no_gap {
                add_run(&mut runs, start..end);
            } else {
                for (offset, _) in rows.keys(start..end) {
                    add_run(&mut runs, offset..offset + 1);
                }
            }
            from = end;
        }
        runs.truncate(RUNS_MAX);
        Ok(runs)
    }

    /// A page of a topic's consumer groups with their definitions, from a name on.
    pub(in crate::machine) fn list_filtered(
        &self,
        query: &ListFiltered,
    ) -> Result<Vec<FilteredGroup>, Refusal> {
        let (topic, _) = self.indexed(&query.topic, ANY_ID)?;
        // A valid name is ASCII, so nothing is lost.
        let from = String::from_utf8_lossy(&query.from);
        let wanted = topic.groups.describe_from(&from).take(query.limit.into());
        Ok(scan::one_page(wanted, Wire::size))
    }

    /// The consumer groups that have something to deliver. A missing topic has none.
    pub(in crate::machine) fn list_ready(&self, name: &Bytes) -> ReadyGroups {
        let groups = self.delivering(name).map(Groups::ready).unwrap_or_default();
        ReadyGroups { version: self.ready_version(name), groups }
    }

    /// A number that changes with [`list_ready`](Self::list_ready), for a waiting query to compare.
    pub(in crate::machine) fn ready_version(&self, name: &Bytes) -> u64 {
        self.delivering(name).map_or(0, Groups::ready_version)
    }

    /// The consumer groups of a topic, unless a restore or a standby keeps them from delivering.
    fn delivering(&self, name: &Bytes) -> Option<&Groups> {
        let topic = self.topics.get(name)?;
        if self.delivers(name) { Some(&topic.groups) } else { None }
    }

    /// The expired subjects that wait for their marker, and the records that are due.
    pub(in crate::machine) fn due_work(&self, name: &Bytes) -> Result<DueWork, Refusal> {
        let (_, index) = self.indexed(name, ANY_ID)?;
        // This work appends records, and a topic that is being copied gets those from its source.
        if self.is_held(name) {
            return Ok(DueWork::default());
        }
        let subjects = index.expired.iter().take(WORK_MAX);
        let expired = subjects.map(|subject| Bytes::copy_from_slice(&subject.0)).collect();
        let due = index.due().take(WORK_MAX).collect();
        Ok(DueWork { expired, due })
    }
}

/// Appends a run of offsets, and joins it to the last one if they touch.
fn add_run(runs: &mut Vec<Range<u64>>, run: Range<u64>) {
    match runs.last_mut() {
        Some(last) if last.end == run.start => last.end = run.end,
        Some(_) | None => runs.push(run),
    }
}
