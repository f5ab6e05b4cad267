//! The state machine's handling of mirrors: topics that copy a topic of another cluster.
//!
//! Pure. Invariant: a cursor or consumer group that a client of this cluster has used is never
//! changed by the mirror.

use std::sync::Arc;

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::TOPIC_CURSORS_MAX;
use super::legacy::wrap_timer;
use super::{CURSORS_MAX, LogMachine, TOPICS_MAX};
use crate::control::{GUARDED, MARK, MirrorAction, MirrorControl};
use crate::log::command::Expected;
use crate::log::command::answer::{AppendedRange, MirrorReply};
use crate::log::command::refusal::Refusal;
use crate::log::options::TopicOptions;
use crate::log::record;
use crate::log::table::{ControlMirror, CopyRecords};
use crate::position::{GroupPosition, HOLD};
use crate::replica::Effects;
use crate::schedule::pending::TopicSchedule;
use crate::topic::{Copied, TopicState};

impl LogMachine {
    /// Rejects an ordinary append to a topic that is read-only.
    pub(super) fn check_writable(&self, name: &Bytes, level: u32) -> Result<(), Refusal> {
        match self.topics.get(name) {
            Some(topic) if topic.is_restoring() => Err(Refusal::Restoring),
            Some(topic)
                if topic.is_mirror()
                    && topic.cursors.contains_key(HOLD.as_bytes())
                    && Feature::JobQueues.is_enabled_at(level) =>
            {
                Err(Refusal::Restoring)
            }
            Some(topic) if Feature::Mirrors.is_enabled_at(level) && topic.is_mirror() => {
                Err(Refusal::Mirror)
            }
            Some(topic) if topic.subjects.as_ref().is_some_and(|it| it.head.options.is_sealed) => {
                Err(Refusal::Sealed)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Rejects an ordinary command that would take records from a guarded mirror: outright, or by
    /// giving it these options.
    pub(super) fn check_retention(
        &self,
        name: &Bytes,
        options: Option<&TopicOptions>,
        level: u32,
    ) -> Result<(), Refusal> {
        let Some(topic) = self.topics.get(name) else { return Ok(()) };
        let is_refused = Feature::MirrorPromotion.is_enabled_at(level)
            && topic.cursors.get(MARK) == Some(&GUARDED)
            && options.is_none_or(|options| !retains_as_much(options, &topic.options));
        if is_refused { Err(Refusal::Mirror) } else { Ok(()) }
    }

    /// Appends records from another cluster, preserving their offsets.
    pub(super) fn copy(
        &mut self,
        index: u64,
        copy: &CopyRecords,
        level: u32,
    ) -> Result<AppendedRange, Refusal> {
        let CopyRecords { topic: name, id, next, batches } = copy;
        let current = self.mirror(name, *id)?.end();
        if current != *next {
            return Err(Refusal::OffsetMismatch { current });
        }
        for batch in batches {
            record::walk(&batch.records, batch.count, Feature::Mirrors.level(), |_| {})?;
        }
        let place = self.place(index);
        let next = self.with(name, |topic| {
            topic.copy(place, batches);
            topic.next
        })?;
        self.forget_delivered(name, batches);
        self.index_jobs(name, batches, level);
        Ok(AppendedRange { id: *id, first: copy.next, next })
    }

    pub(super) fn control(
        &mut self,
        index: u64,
        command: &ControlMirror,
        effects: &mut Effects,
    ) -> Result<MirrorReply, Refusal> {
        let MirrorControl { topic: name, id, action } =
            MirrorControl::of(command).ok_or(Refusal::Invalid)?;
        match action {
            MirrorAction::Group(position) | MirrorAction::Place(position)
                if position.has_turns() && !self.has(Feature::JobPipelines, effects) =>
            {
                Err(Refusal::Invalid)
            }
            MirrorAction::Advance { first, next } => {
                self.mirror(&name, id)?;
                self.with(&name, |topic| topic.skip_to(first.max(next)))?;
                self.trim(&name, first, effects).map(MirrorReply::Number)
            }
            MirrorAction::Begin { aside, options } => {
                self.check_begin(&name, id, aside.as_ref())?;
                aside.iter().for_each(|aside| self.rename(&name, aside, effects));
                self.begin(index, &name, options, effects)
            }
            MirrorAction::Cursors { cursors, groups } => {
                self.mirror(&name, id)?;
                self.forget_positions(&name, &cursors, &groups)?;
                let left_out = cursors.iter().filter(|(it, at)| !self.copy_cursor(&name, it, *at));
                Ok(MirrorReply::Number(left_out.count() as u64))
            }
            MirrorAction::Group(position) => {
                self.mirror(&name, id)?;
                self.copy_group(index, &name, &position)
            }
            MirrorAction::Place(position) if !self.identified(&name, id)?.is_mirror() => {
                self.copy_group(index, &name, &position)
            }
            MirrorAction::Place(_) => Err(Refusal::Mirror),
            MirrorAction::Promote { next } => {
                let copied = self.mirror(&name, id)?.end();
                self.with(&name, |topic| topic.skip_to(next))?;
                self.clear_cursor(&name, &Bytes::from_static(MARK))?;
                Ok(MirrorReply::Number(copied))
            }
            MirrorAction::Restore { from, aside } => {
                if id != 0 || self.topics.contains_key(&name) {
                    self.identified(&name, id)?;
                }
                self.check_unused(&aside)?;
                if from == name || aside == name || !self.topics.contains_key(&from) {
                    return Err(Refusal::TopicUnknown);
                }
                self.rename(&name, &aside, effects);
                self.rename(&from, &name, effects);
                self.topic(&name).map(MirrorReply::Topic).ok_or(Refusal::TopicUnknown)
            }
        }
    }

    /// Returns the topic with this name, provided that it has this id.
    pub(super) fn identified(&self, name: &Bytes, id: u64) -> Result<&TopicState, Refusal> {
        match self.topics.get(name).ok_or(Refusal::TopicUnknown)? {
            topic if topic.id == id => Ok(topic),
            topic => Err(Refusal::TopicRemade { was: id, is: topic.id }),
        }
    }

    pub(super) fn mirror(&self, name: &Bytes, id: u64) -> Result<&TopicState, Refusal> {
        Some(self.identified(name, id)?).filter(|it| it.is_mirror()).ok_or(Refusal::CursorMissing)
    }

    fn check_unused(&self, name: &Bytes) -> Result<(), Refusal> {
        if self.topics.contains_key(name) { Err(Refusal::TopicExists) } else { Ok(()) }
    }

    /// Checks everything that [`Self::begin`] needs, so that a refusal changes nothing.
    fn check_begin(&self, name: &Bytes, id: u64, aside: Option<&Bytes>) -> Result<(), Refusal> {
        if let Some(aside) = aside {
            self.identified(name, id)?;
            self.check_unused(aside)?;
        }
        match self.topics.get(name).filter(|_| aside.is_none()) {
            Some(kept) if kept.end() > 0 || kept.schedule.count() > 0 => {
                Err(Refusal::OffsetMismatch { current: kept.end() })
            }
            Some(kept) if kept.is_mirror() => Ok(()),
            Some(kept) if kept.cursors.len() >= TOPIC_CURSORS_MAX => {
                Err(Refusal::CursorsFull { limit: TOPIC_CURSORS_MAX as u64 })
            }
            None if self.topics.len() >= TOPICS_MAX => {
                Err(Refusal::TopicsFull { limit: TOPICS_MAX as u64 })
            }
            Some(_) | None if self.cursors >= CURSORS_MAX => {
                Err(Refusal::CursorsFull { limit: CURSORS_MAX as u64 })
            }
            Some(_) | None => Ok(()),
        }
    }

    fn begin(
        &mut self,
        index: u64,
        name: &Bytes,
        options: TopicOptions,
        effects: &mut Effects,
    ) -> Result<MirrorReply, Refusal> {
        match self.topics.get(name) {
            None => _ = self.create(index, name, options, effects)?,
            // A consumer that joins creates a missing topic with the defaults, which nobody chose.
            Some(topic) if topic.options == TopicOptions::default() => {
                self.configure(name, options, effects)?;
            }
            Some(_) => {}
        }
        // The source's ids may be lower than those that the topic has had.
        self.with_schedule(name, |schedule| *schedule = TopicSchedule::default())?;
        self.set_cursor(name, &Bytes::from_static(MARK), Expected::Any, GUARDED)?;
        self.topic(name).map(MirrorReply::Topic).ok_or(Refusal::TopicUnknown)
    }

    /// Moves a topic, if it exists, to an unused name. There it is an ordinary topic.
    fn rename(&mut self, from: &Bytes, to: &Bytes, effects: &mut Effects) {
        self.clear_cursor(from, &Bytes::from_static(MARK)).ok();
        let Some(mut topic) = self.topics.get(from).cloned() else { return };
        self.delete(from, effects);
        // The appends of one index point all have the same name.
        Arc::make_mut(&mut topic).close();
        let to = Bytes::copy_from_slice(to);
        if let Some(floor) = topic.floor() {
            self.low_water_marks.insert((floor, topic.id), to.clone());
        }
        self.bytes = self.bytes.saturating_add(topic.bytes);
        self.schedules.add(&topic.schedule);
        self.cursors += topic.cursors.len();
        self.consumer_groups += topic.groups.len();
        let timers = topic.groups.alarms().filter_map(|alarm| wrap_timer(&to, &alarm));
        timers.for_each(|timer| effects.set_alarm(timer));
        self.update_age_limit(&to, topic.options, effects);
        self.topics.insert(to.clone(), topic);
        self.update_timers(&to);
    }

    /// Deletes the copied cursors and consumer groups that the source no longer has.
    fn forget_positions(
        &mut self,
        name: &Bytes,
        cursors: &[(Bytes, u64)],
        groups: &[String],
    ) -> Result<(), Refusal> {
        let Copied { cursors: mut gone, groups: mut gone_groups } =
            self.topics.get(name).ok_or(Refusal::TopicUnknown)?.copied.clone();
        cursors.iter().for_each(|(cursor, _)| _ = gone.remove(cursor));
        gone.iter().try_for_each(|cursor| self.clear_cursor(name, cursor))?;
        groups.iter().for_each(|group| _ = gone_groups.remove(group));
        self.consumer_groups -= gone_groups.len();
        self.with(name, |topic| {
            for group in &gone_groups {
                topic.copied.groups.remove(group);
                topic.groups.forget(group);
            }
        })
    }

    /// Returns whether the cursor was set: it is not if it is local or over the limit.
    fn copy_cursor(&mut self, name: &Bytes, cursor: &Bytes, offset: u64) -> bool {
        let Some(topic) = self.topics.get(name) else { return false };
        let is_local = topic.cursors.contains_key(cursor) && !topic.copied.cursors.contains(cursor);
        let offset = offset.min(topic.end());
        !is_local
            && self.set_cursor(name, cursor, Expected::Any, offset).is_ok()
            && self.with(name, |topic| topic.copied.cursors.insert(cursor.clone())).is_ok()
    }

    /// Answers with 1 if the consumer group was not set, because it is local or over the limit.
    fn copy_group(
        &mut self,
        index: u64,
        name: &Bytes,
        position: &GroupPosition,
    ) -> Result<MirrorReply, Refusal> {
        if position.options.check().is_err() && !self.has_subjects(name) {
            return Err(Refusal::Invalid);
        }
        let is_full = !self.admits_groups(name, 1);
        let is_held = self.is_held(name);
        let (is_new, is_set) = self.with(name, |topic| {
            let is_new = !topic.groups.contains(&position.name);
            let may_set = if is_new {
                !is_full
            } else if topic.is_mirror() {
                topic.copied.groups.contains(&position.name)
                    || topic.groups.is_unused(&position.name)
            } else {
                // Consumers that are waiting join again.
                is_held || !topic.groups.has_delivered(&position.name)
            };
            let mut bounds = topic.bounds();
            // With a subject index, a consumer group may start beyond the end.
            if topic.subjects.is_some() {
                bounds.next = bounds.next.max(position.next);
            }
            let is_set = may_set && topic.groups.place(index, bounds, position);
            if is_set && topic.is_mirror() {
                topic.copied.groups.insert(position.name.clone());
            }
            (is_new, is_set)
        })?;
        self.consumer_groups += usize::from(is_new && is_set);
        self.update_timers(name);
        Ok(MirrorReply::Number(u64::from(!is_set)))
    }
}

/// Whether a topic with the options `new` keeps every record that it would keep with `old`.
fn retains_as_much(new: &TopicOptions, old: &TopicOptions) -> bool {
    fn is_looser<T: Ord>(new: Option<T>, old: Option<T>) -> bool {
        new.is_none_or(|new| old.is_some_and(|old| new >= old))
    }
    is_looser(new.age, old.age)
        && is_looser(new.bytes, old.bytes)
        && is_looser(new.records, old.records)
        && is_looser(new.compaction.map(|it| it.after), old.compaction.map(|it| it.after))
        && is_looser(
            new.compaction.map(|it| it.tombstones_for),
            old.compaction.map(|it| it.tombstones_for),
        )
}
