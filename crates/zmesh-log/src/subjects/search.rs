//! Finds the rows that pass a filter.
//!
//! Comparing each row's subject is cheap if a match is near. Resolving the filter to subjects is cheap if
//! few have its prefix. A search does the first until it has cost as much as the second.
//!
//! Pure.

use std::collections::BTreeSet;
use std::ops::{Bound, Range};

use super::block::BLOCK_OFFSETS;
use super::rows::IndexRows;
use crate::log::subjects::SubjectFilter;
use crate::log::subjects::filter::{literal_prefix, matches};

/// The rows of more subjects are too many to be sought one by one.
const SOUGHT_SUBJECTS_MAX: usize = 64;

impl IndexRows {
    /// The offset and the subject of each row in a range that passes a filter.
    pub(crate) fn matching<'a>(
        &'a self,
        filter: &'a SubjectFilter,
        mut offsets: Range<u64>,
    ) -> impl Iterator<Item = (u64, u64)> {
        let is_all = filter.patterns().is_empty();
        let cost = filter.patterns().iter().map(|it| self.candidate_count(it)).sum();
        let mut near = self.keys(offsets.clone());
        let mut left = if is_all { usize::MAX } else { cost };
        let mut far = None;
        std::iter::from_fn(move || {
            while left > 0 {
                let (offset, id) = near.next()?;
                left -= 1;
                offsets.start = offset + 1;
                if is_all || filter.matches(self.name(id)) {
                    return Some((offset, id));
                }
            }
            far.get_or_insert_with(|| self.of_subjects(self.resolve(filter), offsets.clone()))
                .next()
        })
    }

    /// The number of those rows.
    pub(crate) fn count_matching(&self, filter: &SubjectFilter, offsets: Range<u64>) -> u64 {
        if filter.patterns().is_empty() {
            let counts = self.parts(offsets).map(|(block, part)| {
                let is_whole = part.end - part.start == BLOCK_OFFSETS;
                if is_whole {
                    block.summary().rows.into()
                } else {
                    block.load().keys(part).count() as u64
                }
            });
            return counts.sum();
        }
        let scan = |offsets| self.matching(filter, offsets).count() as u64;
        let total = || self.resolve(filter).into_iter().map(|id| self.count_of(id)).sum();
        if Some(offsets.start) <= self.first && self.keys(offsets.end..u64::MAX).next().is_none() {
            return total();
        }
        let within = self.count_matching(&SubjectFilter::default(), offsets.clone());
        if within <= self.subject_count() {
            return scan(offsets);
        }
        // The subjects' own counts spare the scan, or its longer side.
        match total() {
            total if total == self.count => within,
            _ if within < self.count / 2 => scan(offsets),
            total => total - scan(0..offsets.start) - scan(offsets.end..u64::MAX),
        }
    }

    /// The offset of the last row that passes a filter.
    pub(crate) fn last_matching(&self, filter: &SubjectFilter) -> Option<u64> {
        let last = if filter.patterns().is_empty() {
            self.keys(0..u64::MAX).next_back()
        } else {
            self.of_subjects(self.resolve(filter), 0..u64::MAX).next_back()
        };
        last.map(|(offset, _)| offset)
    }

    /// The last offset before `until` of each subject that passes a filter, in order.
    pub(crate) fn last_of_each(&self, filter: &SubjectFilter, until: u64) -> Vec<u64> {
        let last = |id| self.offsets(id, until).next_back();
        let mut offsets = Vec::from_iter(self.resolve(filter).into_iter().filter_map(last));
        offsets.sort_unstable();
        offsets
    }

    /// The offset of the first row from a time on, or `end`.
    pub(crate) fn offset_at(&self, time: u64, end: u64) -> u64 {
        let next = |from| self.keys(from..end).next().and_then(|(offset, _)| self.get(offset));
        let mut low = 0;
        let mut high = end;
        while low < high {
            let middle = low.midpoint(high);
            match next(middle).filter(|row| row.time < time) {
                Some(row) => low = row.offset + 1,
                None => high = middle,
            }
        }
        next(low).map_or(end, |row| row.offset)
    }

    /// The ids of the subjects that pass a filter, in the order of their names.
    pub(crate) fn resolve(&self, filter: &SubjectFilter) -> Vec<u64> {
        if filter.patterns().is_empty() {
            return self.names.values().copied().collect();
        }
        let mut found = BTreeSet::new();
        for pattern in filter.patterns() {
            let from = (Bound::Included(literal_prefix(pattern)), Bound::Unbounded);
            let candidates = self.names.range::<[u8]>(from).take(self.candidate_count(pattern));
            found.extend(candidates.filter(|(name, _)| matches(pattern, &name.0)));
        }
        found.into_iter().map(|(_, id)| *id).collect()
    }

    /// The number of subjects that a pattern must be compared with.
    fn candidate_count(&self, pattern: &[u8]) -> usize {
        let position = |name: &[u8]| self.names.position(name).unwrap_or_else(|at| at);
        match literal_prefix(pattern) {
            prefix if prefix == pattern => 1,
            [] => self.names.len(),
            prefix @ [words @ .., dot] => {
                position(&[words, &[dot + 1]].concat()) - position(prefix)
            }
        }
    }

    fn of_subjects(
        &self,
        mut ids: Vec<u64>,
        offsets: Range<u64>,
    ) -> impl DoubleEndedIterator<Item = (u64, u64)> {
        ids.sort_unstable();
        let places = self.places(&ids, &offsets);
        let [least, most] = [ids.first(), ids.last()].map(|id| id.copied().unwrap_or(0));
        self.keys_near(places.into_iter(), least, most)
            .filter(move |(_, id)| ids.binary_search(id).is_ok())
    }

    /// The parts of a range that can have rows of these subjects, in order.
    fn places(&self, ids: &[u64], offsets: &Range<u64>) -> Vec<Range<u64>> {
        let entries = ids.iter().filter_map(|id| self.subjects.get(id));
        if ids.len() > SOUGHT_SUBJECTS_MAX {
            let spans = entries.map(|it| it.span.clone()).filter(|it| it.end > offsets.start);
            let span = spans.reduce(|all, it| all.start.min(it.start)..all.end.max(it.end));
            return Vec::from_iter(
                span.map(|it| it.start.max(offsets.start)..it.end.min(offsets.end)),
            );
        }
        let mut places = Vec::from_iter(entries.flat_map(|it| it.places(offsets.clone())));
        places.sort_unstable_by_key(|it| it.start);
        places.dedup_by(|next, kept| {
            let overlaps = next.start <= kept.end;
            if overlaps {
                kept.end = kept.end.max(next.end);
            }
            overlaps
        });
        places
    }
}
