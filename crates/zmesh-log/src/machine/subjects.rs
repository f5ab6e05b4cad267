//! The state machine's handling of the commands for topics with a [subject index](crate::subjects).
//!
//! Pure and deterministic.

mod details;
mod queries;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use zmesh_base::limit::DEFINITION_BYTES;

use super::LogMachine;
use crate::codec::Wire;
use crate::log::batch::Batch;
use crate::log::subjects::{
    AppendOutcome, AppendTerms, GroupVerdict, PurgeRange, SubjectFilter, SubjectOptions,
    SubjectRetention, SubjectStatus, TakenRecords,
};
use crate::log::table::{AppendEach, DefineGroup, DefineSubjects, ExchangeRecords, RemoveGroup};
use crate::log::{
    AGE_MAX, Append, KEY_BYTES_MAX, RECORD_BYTES_MAX, Refusal, TopicOptions, TopicView, record,
};
use crate::replica::Effects;
use crate::subjects::{IndexRows, PurgeRule, SubjectIndex, detached};
use crate::topic::TopicState;

impl LogMachine {
    /// A topic with its index. An `id` other than 0 must be the topic's.
    pub(super) fn indexed(
        &self,
        name: &Bytes,
        id: u64,
    ) -> Result<(&TopicState, &SubjectIndex), Refusal> {
        let topic = if id == 0 { self.existing(name)? } else { self.identified(name, id)? };
        Ok((topic, topic.subjects.as_deref().ok_or(Refusal::NoSubjects)?))
    }

    pub(super) fn has_subjects(&self, name: &[u8]) -> bool {
        self.topics.get(name).is_some_and(|topic| topic.subjects.is_some())
    }

    pub(super) fn append_each(
        &mut self,
        entry: u64,
        command: AppendEach,
        level: u32,
    ) -> Result<Vec<AppendOutcome>, Refusal> {
        let AppendEach { id, terms, append } = command;
        let Append { topic: name, timestamp, count, records, .. } = append;
        let (topic, index) = self.indexed(&name, id)?;
        self.check_writable(&name, level)?;
        if !index.head.options.allows_rollups && terms.iter().any(|it| it.rollup.is_some()) {
            return Err(Refusal::Options);
        }
        let mut decoded = Vec::new();
        let limit = u64::from(topic.options.record_bytes_max);
        record::walk(&records, count, level, |record| decoded.push(record))?;
        if decoded.iter().any(|record| record.bytes() as u64 > limit) {
            return Err(Refusal::TooLarge { limit });
        }
        let place = self.place(entry);
        let base = topic.end();
        let none = AppendTerms::default();
        base.checked_add(count.into()).ok_or(Refusal::Records)?;
        self.with(&name, |topic| {
            let mut edit = topic.edit(place.wall).ok_or(Refusal::NoSubjects)?;
            edit.expire();
            let mut next = base;
            let mut outcomes = Vec::with_capacity(decoded.len());
            for (at, record) in decoded.iter().enumerate() {
                let new = edit.row_of(record, next, place.wall);
                let outcome = edit.offer(&new, terms.get(at).unwrap_or(&none));
                next += u64::from(matches!(outcome, AppendOutcome::Stored(_)));
                outcomes.push(outcome);
            }
            if next == base {
                topic.close();
                return Ok(outcomes);
            }
            let refused =
                (0..).zip(&outcomes).filter(|it| !matches!(it.1, AppendOutcome::Stored(_)));
            refused.for_each(|(at, _)| edit.index.refused.insert((entry, at)));
            let (count, records) = topic.accepted(entry, count, records);
            topic.store(place, &Batch { base, timestamp, count, records });
            Ok(outcomes)
        })?
    }

    pub(super) fn define_subjects(
        &mut self,
        entry: u64,
        command: &DefineSubjects,
        effects: &mut Effects,
    ) -> Result<SubjectStatus, Refusal> {
        let DefineSubjects { topic: ref name, first, deadline, ref options, ref replaces, .. } =
            *command;
        let mut options = detached(&**options);
        let wall = self.wall();
        if options.default_subject.is_empty() {
            options.default_subject = Bytes::copy_from_slice(name);
        }
        check_patterns(&options.captures)?;
        let has_zero = [options.bytes, options.records, options.subject_records].contains(&Some(0));
        if has_zero || options.size() > DEFINITION_BYTES || first > u64::MAX / 8 {
            return Err(Refusal::Options);
        }
        let index = self.indexed(name, 0).ok().map(|(_, index)| index);
        let current = index.map(|it| &it.head.options);
        if current == Some(&options) {
            return self.subject_status(name);
        }
        if self.is_copied(name) {
            return Err(Refusal::Mirror);
        }
        if !command.is_restore && self.existing(name).is_ok_and(TopicState::is_restoring) {
            return Err(Refusal::Restoring);
        }
        if current != replaces.as_deref() || (1..wall).contains(&deadline) {
            return Err(Refusal::OptionsChanged);
        }
        // Readers and a restore derive the subject and the size of each record anew.
        let basis = |it: &SubjectOptions| (it.default_subject.clone(), it.record_overhead);
        if index.is_some_and(|it| it.rows.count > 0 && basis(&it.head.options) != basis(&options)) {
            return Err(Refusal::OptionInUse);
        }
        if current.is_none() {
            self.add_index(entry, command, &options, effects)?;
        }
        self.with(name, |topic| topic.set_subject_options(options, wall))?;
        self.subject_status(name)
    }

    /// Takes the limits of a topic's options as those of its index.
    pub(super) fn configure_indexed(
        &mut self,
        name: &Bytes,
        new: TopicOptions,
    ) -> Result<TopicView, Refusal> {
        let (topic, index) = self.indexed(name, 0)?;
        let wall = self.wall();
        let mut options = index.head.options.clone();
        if new.compaction.is_some() || options.is_sealed {
            return Err(if options.is_sealed { Refusal::Sealed } else { Refusal::Options });
        }
        options.bytes = new.bytes;
        options.records = new.records;
        // The shown age is rounded.
        if new.age != topic.shown_options().age {
            options.age = new.age;
        }
        if topic.is_restoring() && options != index.head.options {
            return Err(Refusal::Restoring);
        }
        self.with(name, |topic| {
            topic.options.record_bytes_max = new.record_bytes_max;
            topic.set_subject_options(options, wall);
        })?;
        Ok(self.existing(name)?.view())
    }

    /// Returns the number of records that go, and whether some of them are left to ticks.
    pub(super) fn purge(
        &mut self,
        name: &Bytes,
        filter: SubjectFilter,
        range: PurgeRange,
    ) -> Result<(u64, bool), Refusal> {
        let (topic, SubjectIndex { head, rows, .. }) = self.indexed(name, 0)?;
        if head.options.is_sealed {
            return Err(Refusal::Sealed);
        }
        if topic.is_restoring() {
            return Err(Refusal::Restoring);
        }
        check_patterns(filter.patterns())?;
        let end = topic.end();
        let wall = self.wall();
        let counted =
            |offsets: Range<u64>| (rows.count_matching(&filter, offsets.clone()), offsets);
        let (count, offsets) = match range {
            PurgeRange::At(offset) | PurgeRange::Erase(offset) => {
                counted(offset..offset.saturating_add(1))
            }
            PurgeRange::Before(offset) => counted(0..offset.min(end)),
            PurgeRange::Keep(kept) => {
                let removed = rows.count_matching(&filter, 0..end).saturating_sub(kept);
                (removed, 0..first_kept(rows, &filter, [removed, kept]).unwrap_or(end))
            }
        };
        let start = rows.matching(&filter, offsets.end..end).next().map_or(end, |it| it.0);
        self.with(name, |topic| {
            topic
                .edit(wall)
                .into_iter()
                .for_each(|mut it| it.purge(PurgeRule::All, filter.clone(), offsets.clone()));
            // Whoever purges may be short of disk space.
            if !matches!(range, PurgeRange::At(_) | PurgeRange::Erase(_)) {
                topic.trim(topic.start());
                topic.groups.pass_purged(&filter, start, topic.start());
            }
            topic.groups.purge_replaced(&filter, &offsets, topic.first);
        })?;
        Ok((count, self.indexed(name, 0)?.1.is_purging()))
    }

    pub(super) fn define_group(
        &mut self,
        id: u64,
        command: &DefineGroup,
        has_queues: bool,
    ) -> Result<GroupVerdict, Refusal> {
        let name = &*command.topic;
        let group = String::from_utf8_lossy(&command.group);
        let (topic, index) = self.indexed(name, 0)?;
        let now = self.time;
        let is_new = !topic.groups.contains(&group);
        let end = topic.end();
        let objection = topic.groups.objection(command, index);
        // A restore places a consumer group before it defines its terms.
        if (is_new || objection.is_some()) && topic.is_restoring() {
            return Err(Refusal::Restoring);
        }
        if let Some(objection) = objection {
            return Ok(objection);
        }
        let terms = &command.definition.terms;
        if command.definition.size() > DEFINITION_BYTES
            || terms.pushes_to.len() > KEY_BYTES_MAX
            || terms.ack_timeouts.iter().any(|timeout| *timeout > AGE_MAX)
        {
            return Err(Refusal::Options);
        }
        if !self.is_copied(name) {
            self.with(name, |topic| {
                let index = topic.subjects.as_mut().ok_or(Refusal::NoSubjects)?;
                let has_other_filter = topic.groups.define(command, index, id, end, now)?;
                index.head.revision = index.head.revision.wrapping_add(1);
                if has_queues {
                    topic.groups.take_notes(&group, now.ahead, true);
                }
                if has_other_filter {
                    topic.drop_unneeded(now.time - now.ahead);
                }
                Ok::<_, Refusal>(())
            })??;
            self.consumer_groups += usize::from(is_new);
        }
        let defined = self.existing(name)?.groups.describe(&group);
        let defined = defined.filter(|it| it.definition == *command.definition);
        Ok(GroupVerdict::Defined(defined.ok_or(Refusal::Mirror)?.into()))
    }

    pub(super) fn exchange(
        &mut self,
        mut command: ExchangeRecords,
        level: u32,
    ) -> Result<Option<TakenRecords>, Refusal> {
        let name = &*command.topic;
        let now = self.time;
        let wall = self.wall();
        let is_held = self.withholds(name, level);
        command.demand.take_if(|_| is_held);
        let topic = Arc::make_mut(self.topics.get_mut(name).ok_or(Refusal::TopicUnknown)?);
        let bounds = topic.bounds();
        let index = topic.subjects.as_ref().ok_or(Refusal::NoSubjects)?;
        let Some((taken, finished)) = topic.groups.exchange(&command, index, bounds, now) else {
            return Ok(None);
        };
        if finished.is_empty() || index.head.options.retention == SubjectRetention::Limits {
            // No row changes, so the other consumer groups need no visit.
            self.update_group_timers(name);
            self.update_catalog(name);
        } else {
            self.with(name, |topic| {
                if let Some(mut edit) = topic.edit(wall) {
                    finished.into_iter().for_each(|offset| edit.remove_if_unneeded(offset));
                }
            })?;
        }
        Ok(Some(TakenRecords { has_more: taken.has_more && !is_held, ..taken }))
    }

    pub(super) fn remove_group(&mut self, command: &RemoveGroup) -> Result<bool, Refusal> {
        let group = String::from_utf8_lossy(&command.group);
        let found = self.indexed(&command.topic, 0)?.0.groups.describe(&group);
        let idles = found.map(|it| it.definition.terms.idle_timeout.is_some());
        let Some(idles) = idles.filter(|idles| *idles || !command.if_idles) else {
            return Ok(false);
        };
        self.consumer_groups -= 1;
        self.with(&command.topic, |topic| {
            topic.groups.forget(&group);
            topic.copied.groups.remove(&*group);
            if !idles {
                topic.groups.note_deleted(&group);
            }
            true
        })
    }

    pub(super) fn run_index_timers(&mut self, name: &Bytes) {
        let now = self.time.time;
        let wall = self.wall();
        let idle = self.with(name, |topic| {
            topic.edit(wall).iter_mut().for_each(|edit| edit.continue_purges());
            let idle = topic.groups.forget_idle(now);
            topic.copied.groups.retain(|group| topic.groups.contains(group));
            idle
        });
        self.consumer_groups -= idle.unwrap_or(0);
    }

    fn add_index(
        &mut self,
        entry: u64,
        command: &DefineSubjects,
        limits: &SubjectOptions,
        effects: &mut Effects,
    ) -> Result<(), Refusal> {
        let DefineSubjects { topic: ref name, first, ref adopts, .. } = *command;
        let record_bytes_max = u32::try_from(RECORD_BYTES_MAX).unwrap_or(u32::MAX);
        let options = TopicOptions { record_bytes_max, ..TopicOptions::default() };
        let mut index = Box::<SubjectIndex>::default();
        match self.topics.get(&**name) {
            Some(topic) if topic.is_mirror() => return Err(Refusal::Mirror),
            Some(topic) if topic.would_lose_to(limits) || topic.groups.has_job_policy() => {
                return Err(Refusal::NoSubjects);
            }
            Some(topic) => {
                if topic.points.len() > 0 {
                    let outline = adopts.as_ref().filter(|_| first <= topic.first);
                    *index = topic.adopted(
                        entry,
                        outline.ok_or(Refusal::NoSubjects)?,
                        limits,
                        self.wall(),
                    )?;
                }
                self.configure(name, options, effects)?;
            }
            None => self.insert(entry, name, options)?,
        }
        index.head.created = self.wall();
        self.with(name, |topic| {
            topic.skip_to(first);
            topic.groups.trim(topic.first, &mut Vec::new());
            topic.subjects = Some(index);
            topic.queue = Default::default();
        })
    }
}

/// The offset that divides the rows of a filter into these two numbers, if any are kept.
fn first_kept(rows: &IndexRows, filter: &SubjectFilter, counts: [u64; 2]) -> Option<u64> {
    let is_all = counts[0].saturating_add(counts[1]) == rows.count;
    let [removed, kept] = counts.map(|count| usize::try_from(count).unwrap_or(usize::MAX));
    let later = kept.checked_sub(1)?;
    let found = if is_all && kept < removed {
        rows.keys(0..u64::MAX).nth_back(later)
    } else {
        rows.matching(filter, 0..u64::MAX).nth(removed)
    };
    found.map(|(offset, _)| offset)
}

pub(super) fn check_patterns(patterns: &[Bytes]) -> Result<(), Refusal> {
    let bytes: usize = patterns.iter().map(|it| size_of::<u32>() + it.len()).sum();
    (bytes <= DEFINITION_BYTES).then_some(()).ok_or(Refusal::Options)
}
