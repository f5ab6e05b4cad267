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

const RUNS_MAX: usize = 65_536;
/// A stretch of so many offsets without a gap is recognized by its count, without a visit to each row.
const STRETCH_OFFSETS: u64 = 16_384;
const WORK_MAX: usize = 256;

impl LogMachine {
    pub(in crate::machine) fn subject_status(
        &self,
        name: &Bytes,
    ) -> Result<SubjectStatus, Refusal> {
        self.indexed(name, 0).map(|(topic, index)| topic.subject_status(index))
    }

    pub(in crate::machine) fn find_records(
        &self,
        query: &FindRecords,
        past: &dyn AppliedLog,
    ) -> Result<FoundPage, Refusal> {
        let (topic, index) = self.indexed(&query.topic, 0)?;
        let rows = &index.rows;
        let filter = &query.filter;
        let end = topic.end();
        let (listed, from) = match query.search {
            RecordSearch::From(from) => (Vec::new(), from),
            RecordSearch::Since(time) => (Vec::new(), rows.offset_at(time, end)),
            RecordSearch::Last => (Vec::from_iter(rows.last_matching(filter)), end),
            RecordSearch::LastOfEach { from, until } => (
                rows.last_of_each(filter, until).into_iter().filter(|it| *it >= from).collect(),
                end,
            ),
        };
        let later = if query.counts { rows.count_matching(filter, from..end) } else { 0 };
        let total = listed.len() as u64 + later;
        let offsets = listed.into_iter().chain(rows.matching(filter, from..end).map(|it| it.0));
        let offsets = offsets.take(query.records_max.max(1) as usize);
        Ok(FoundPage { batches: scan::pick(topic, offsets, query.bytes_max, past)?.1, total })
    }

    pub(in crate::machine) fn read_offsets(
        &self,
        query: ReadOffsets,
        past: &dyn AppliedLog,
    ) -> Result<(u64, Vec<Batch>), Refusal> {
        if self.lacks_offsets(&query) {
            return Err(Refusal::Behind { first: 0 });
        }
        let (topic, _) = self.indexed(&query.topic, query.id)?;
        scan::pick(topic, query.offsets.into_iter(), query.bytes_max, past)
    }

    pub(in crate::machine) fn lacks_offsets(&self, query: &ReadOffsets) -> bool {
        self.topics.get(&*query.topic).is_some_and(|topic| {
            let is_same = [0, topic.id].contains(&query.id);
            topic.id < query.id || is_same && query.offsets.last() >= Some(&topic.end())
        })
    }

    pub(in crate::machine) fn count_subjects(
        &self,
        query: &CountSubjects,
    ) -> Result<SubjectCounts, Refusal> {
        let rows = &self.indexed(&query.topic, 0)?.1.rows;
        let ids = rows.resolve(&query.filter);
        let wanted = ids.iter().skip(usize::try_from(query.skip).unwrap_or(usize::MAX));
        let row = |id: &u64| (Bytes::copy_from_slice(rows.name(*id)), rows.count_of(*id));
        let rows =
            scan::one_page(wanted.take(query.limit as usize).map(row), |row| row.0.len() + 12);
        Ok(SubjectCounts { rows, total: ids.len() as u64 })
    }

    pub(in crate::machine) fn list_present(
        &self,
        query: &ListPresent,
    ) -> Result<Vec<Range<u64>>, Refusal> {
        let rows = &self.indexed(&query.topic, query.id)?.1.rows;
        let mut runs = Vec::<Range<u64>>::new();
        let mut from = query.from;
        while runs.len() <= RUNS_MAX
            && let Some((start, _)) = rows.keys(from..u64::MAX).next()
        {
            let mut add = |run: Range<u64>| match runs.last_mut() {
                Some(last) if last.end == run.start => last.end = run.end,
                Some(_) | None => runs.push(run),
            };
            from = (start / STRETCH_OFFSETS + 1).saturating_mul(STRETCH_OFFSETS);
            if rows.count_matching(&SubjectFilter::default(), start..from) == from - start {
                add(start..from);
            } else {
                rows.keys(start..from).for_each(|(offset, _)| add(offset..offset + 1));
            }
        }
        runs.truncate(RUNS_MAX);
        Ok(runs)
    }

    pub(in crate::machine) fn list_filtered(
        &self,
        query: &ListFiltered,
    ) -> Result<Vec<FilteredGroup>, Refusal> {
        let from = String::from_utf8_lossy(&query.from);
        let groups = &self.indexed(&query.topic, 0)?.0.groups;
        Ok(scan::one_page(groups.describe_from(&from).take(query.limit.into()), Wire::size))
    }

    pub(in crate::machine) fn list_ready(&self, name: &Bytes) -> ReadyGroups {
        let groups = self.delivering(name).map(Groups::ready).unwrap_or_default();
        ReadyGroups { version: self.ready_version(name), groups }
    }

    pub(in crate::machine) fn ready_version(&self, name: &Bytes) -> u64 {
        self.delivering(name).map_or(0, Groups::ready_version)
    }

    fn delivering(&self, name: &Bytes) -> Option<&Groups> {
        self.topics.get(name).filter(|_| self.delivers(name)).map(|topic| &topic.groups)
    }

    pub(in crate::machine) fn due_work(&self, name: &Bytes) -> Result<DueWork, Refusal> {
        let (_, index) = self.indexed(name, 0)?;
        let limit = if self.is_held(name) { 0 } else { WORK_MAX };
        let expired = index.expired.iter().take(limit).map(|it| Bytes::copy_from_slice(&it.0));
        Ok(DueWork { expired: expired.collect(), due: index.due().take(limit).collect() })
    }
}
