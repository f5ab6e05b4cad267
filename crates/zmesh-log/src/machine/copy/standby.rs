//! The log of a standby: its topics accept changes only from their source.
//!
//! A copied topic runs no retention, timers or deliveries of its own. The standby does compact it,
//! but only up to the offset that compaction has reached in the source.
//!
//! Pure and deterministic. Invariant: within a sweep, a topic's index points are in the order of
//! the Raft log. Staged records stay in their entry, so they would precede a point that was
//! relocated after them. The last point of a topic is therefore not relocated while changes are
//! staged.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use zmesh_protocol::replica::copy::{CLOCK_SHIFT_MIN, CopyVerdict};
use zmesh_replica::__private::Copying;

use crate::changes::{NamedChange, TopicChange, TopicHead, TopicSource};
use crate::codec::{Malformed, Name, Row, Wire};
use crate::consumers::Groups;
use crate::consumers::table::ConsumerCommand;
use crate::index::points::{IndexPoint, POINT_BYTES, checksum};
use crate::log::batch::Batch;
use crate::log::command::Expected;
use crate::log::options::TopicOptions;
use crate::log::table::LogCommand;
use crate::log::{Refusal, record};
use crate::machine::{CONSUMER_GROUPS_MAX, LogMachine};
use crate::replica::{AppliedLog, Effects, StateMachine};
use crate::schedule::pending::{ScheduleEntry, TopicSchedule};
use crate::schedule::release;
use crate::scope::is_of_cluster;
use crate::subjects::IndexPiece;
use crate::topic::TopicState;

/// Ids and times are below this, so that a snapshot can hold them.
const NUMBER_MAX: u64 = u64::MAX / 4;

/// The state that a log has only while it is a standby.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire)]
pub(in crate::machine) struct LogStandby {
    /// The first entry with changes that are not committed yet.
    pub(in crate::machine) staged_from: Option<u64>,
}

/// A change as it waits for its commit: records are reduced to their locations in the entry.
#[derive(Wire)]
struct StagedChange {
    #[wire(with = Name)]
    topic: Bytes,
    residue: ChangeResidue,
}

#[derive(Wire)]
enum ChangeResidue {
    #[wire(tag = 0)]
    Whole { change: TopicChange },
    /// The points have the offset and the timestamp of their first batch.
    #[wire(tag = 1)]
    Records { first: u64, end: u64, count: u64, latest: u64, points: Vec<IndexPoint> },
    #[wire(tag = 2)]
    Scheduled { entries: Vec<StagedEntry> },
}

#[derive(Wire)]
struct StagedEntry {
    id: u64,
    due: u64,
    from_end: u32,
    bytes: u32,
    checksum: u32,
}

impl Copying for LogMachine {
    fn pin(&self) -> Box<dyn Copying> {
        Box::new(self.clone())
    }

    fn query_pinned(&self, query: &Bytes, past: &dyn AppliedLog) -> Bytes {
        self.answer_query(query, past)
    }

    fn stand_by(&mut self) {
        self.standby = Some(LogStandby::default());
    }

    fn stage_changes(&mut self, index: u64, changes: &Bytes, _: u64) -> Result<Bytes, CopyVerdict> {
        let all = crate::changes::decode(changes).ok_or(CopyVerdict::Mismatch)?;
        let begun = all.iter().filter(|it| matches!(it.change, TopicChange::Begin { .. })).count();
        if begun > 1 || !all.iter().all(|it| self.is_copied(&it.topic)) {
            return Err(CopyVerdict::Mismatch);
        }
        let mut out = BytesMut::new();
        let mut following = changes.len() - 1;
        for named in all {
            following -= named.to_bytes().len();
            let NamedChange { topic, change } = named;
            let residue = residue_of(change, index, following).ok_or(CopyVerdict::Mismatch)?;
            StagedChange { topic, residue }.write(&mut out);
        }
        self.standby.iter_mut().for_each(|it| _ = it.staged_from.get_or_insert(index));
        self.extent.add(index, changes.len(), self.log_floor());
        Ok(out.freeze())
    }

    fn commit_changes(
        &mut self,
        parts: &mut dyn Iterator<Item = (u64, Bytes)>,
        effects: &mut Effects,
    ) -> bool {
        let mut head = BytesMut::new();
        let mut is_whole = true;
        for (index, mut residue) in parts {
            while let Ok(StagedChange { topic, residue }) = StagedChange::read(&mut residue) {
                is_whole &= self.take_change(index, &topic, residue, &mut head, effects).is_ok();
            }
        }
        self.standby.iter_mut().for_each(|it| it.staged_from = None);
        is_whole
    }

    fn promote(&mut self, _: u64, _: bool, effects: &mut Effects) {
        self.standby = None;
        let now = self.time.time;
        let ahead = self.time.ahead;
        for name in Vec::from_iter(self.topics.keys().cloned()) {
            if let Some(origin) = self.topics[&name].origin {
                let shift = ahead.cast_signed() - origin.ahead.cast_signed();
                let shift = if shift.unsigned_abs() < CLOCK_SHIFT_MIN { 0 } else { shift };
                self.with(&name, |topic| topic.take_over(now, shift)).ok();
                self.discard_consumed(&name, effects);
                self.update_timers(&name);
            }
        }
    }
}

impl LogMachine {
    /// Whether only the source may change the topic of this name. The topic need not exist.
    pub(in crate::machine) fn is_copied(&self, name: &[u8]) -> bool {
        self.standby.is_some() && str::from_utf8(name).is_ok_and(is_of_cluster)
    }

    /// Whether changes are staged. The last point of a copied topic must then not be relocated.
    pub(in crate::machine) fn has_staged(&self) -> bool {
        self.standby.is_some_and(|it| it.staged_from.is_some())
    }

    /// Refuses a command that would make a standby differ from its source.
    pub(in crate::machine) fn check_standby(&self, command: &LogCommand) -> Result<(), Refusal> {
        use LogCommand as C;
        let topic = |name: &[u8]| self.topics.get(name);
        let name: &[u8] = match command {
            // Programs declare their topics at each start, so a declaration that changes nothing
            // succeeds.
            C::ConfigureQueue(it)
                if topic(&it.topic).is_some_and(|own| own.queue.options == it.options) =>
            {
                return Ok(());
            }
            C::CreateTopic(it) if topic(&it.topic).is_some() => return Ok(()),
            C::OpenQueue(it) if topic(&it.topic).is_some() => return Ok(()),
            C::ClearCursor(it)
                if topic(&it.topic).is_none_or(|own| !own.copied.cursors.contains(&*it.cursor)) =>
            {
                return Ok(());
            }
            // Readers may keep cursors of their own, under names that the source does not use.
            C::SetCursor(it)
                if topic(&it.topic).is_none_or(|own| !own.copied.cursors.contains(&*it.cursor)) =>
            {
                return Ok(());
            }
            C::AcknowledgeJobs(it) => it.jobs.as_ref().map_or(&[], |jobs| &jobs.topic),
            C::Append(it) => &it.topic,
            C::AppendEach(it) => &it.append.topic,
            C::ExchangeRecords(it) => &it.topic,
            C::PurgeRecords(it) => &it.topic,
            C::RemoveGroup(it) => &it.topic,
            C::RestoreDetail(it) => &it.topic,
            // Their handlers accept a definition that changes nothing.
            C::ClaimSubjects(_) | C::DefineGroup(_) | C::DefineSubjects(_) => return Ok(()),
            C::CancelJob(it) => &it.topic,
            C::StopJob(it) => &it.cancel.topic,
            C::CancelScheduled(it) => &it.topic,
            C::OpenQueue(it) => &it.topic,
            C::RestoreJobNotes(it) => &it.topic,
            C::SetAncestors(it) => &it.topic,
            C::ClearCursor(it) => &it.topic,
            C::ConfigureQueue(it) => &it.topic,
            C::ConfigureTopic(it) => &it.topic,
            C::CopyRecords(it) => &it.topic,
            C::CopyScheduled(it) => &it.topic,
            C::CreateTopic(it) => &it.topic,
            C::DeleteTopic(it) => &it.topic,
            C::RelayedAppend(it) => &it.append.topic,
            C::ScheduleRecords(it) => &it.topic,
            C::SetCursor(it) => &it.topic,
            C::TrimTopic(it) => &it.topic,
            C::ControlMirror(_) => return Err(Refusal::Mirror),
            // `idle_consumer` answers for consumer groups.
            C::ChangeGroups(_) | C::HoldRecords(_) => return Ok(()),
            // The leader proposes this upkeep only for the topics that need it.
            C::AdvanceAge(_)
            | C::CompactTopic(_)
            | C::LearnKeys(_)
            | C::MoveIndexPage(_)
            | C::PlaceBarrier(_)
            | C::ReleaseScheduled(_)
            | C::RelocateRecords(_) => return Ok(()),
        };
        if !name.is_empty() && self.is_copied(name) { Err(Refusal::Mirror) } else { Ok(()) }
    }

    /// Answers a consumer's command without changing any state, so that a worker can wait on a
    /// standby and receives no records. After the promotion, the worker has to join again.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a standby refuses what it does not know")]
    pub(in crate::machine) fn idle_consumer(
        &self,
        number: u64,
        name: &Bytes,
        command: ConsumerCommand,
    ) -> Result<Bytes, Refusal> {
        let group = self.topics.get(name).and_then(|it| it.groups.settings(command.group()));
        let (options, policy) = group.unwrap_or_default();
        match command {
            ConsumerCommand::CreateGroup(it) if group == Some((it.options, Default::default())) => {
                it.answer(|_| Ok(()))
            }
            ConsumerCommand::CreateWithPolicy(it) if group == Some((it.options, it.policy)) => {
                it.answer(|_| Ok(()))
            }
            ConsumerCommand::ConfigureGroup(it)
                if group.is_some() && (options, policy) == (it.options, it.policy) =>
            {
                it.answer(|_| Ok(()))
            }
            ConsumerCommand::FetchJobs(it) => it.answer(|_| Ok((Vec::new(), None))),
            ConsumerCommand::FetchRecords(it) => it.answer(|_| Ok(Vec::new())),
            ConsumerCommand::JoinGroup(it) => it.answer(|_| Ok((number, options))),
            ConsumerCommand::JoinUnlessDeleted(it) => it.answer(|_| Ok((number, options))),
            ConsumerCommand::KeepMember(it) => it.answer(|_| Ok(())),
            ConsumerCommand::LeaveGroup(it) => it.answer(|_| Ok(())),
            ConsumerCommand::RenewMember(it) => it.answer(|_| Ok(options)),
            _ => Err(Refusal::Mirror),
        }
    }

    /// Applies a change that the entry at `index` has staged.
    fn take_change(
        &mut self,
        index: u64,
        name: &Bytes,
        residue: ChangeResidue,
        head: &mut BytesMut,
        effects: &mut Effects,
    ) -> Result<(), Refusal> {
        let change = match residue {
            ChangeResidue::Whole { change } => change,
            ChangeResidue::Records { first, end, count, latest, points } => {
                let stamp = self.place(index).stamp;
                return self.with(name, |topic| {
                    topic.move_first(first);
                    topic.take_points(&points, [end, count], latest, stamp)
                })?;
            }
            ChangeResidue::Scheduled { entries } => {
                return self.with_schedule(name, |schedule| {
                    for StagedEntry { id, due, from_end, bytes, checksum } in entries {
                        if id >= schedule.next_id {
                            schedule
                                .push(id, ScheduleEntry { due, index, from_end, bytes, checksum });
                        }
                    }
                });
            }
        };
        let origin = |id| Some(TopicSource { id, ..TopicSource::default() });
        match change {
            TopicChange::Begin { origin: id } => {
                self.delete(name, effects);
                self.insert(index, name, TopicOptions::default())?;
                self.with(name, |topic| topic.origin = origin(id))
            }
            TopicChange::Adopt { origin: id } => {
                self.with(name, |topic| {
                    topic.origin = origin(id);
                    topic.open = None;
                    topic.copied.groups.clear();
                    topic.copied.cursors.insert(Bytes::from_static(crate::control::MARK));
                })?;
                self.with_schedule(name, |schedule| *schedule = TopicSchedule::default())
            }
            TopicChange::NotScheduled { ids } => self.with_schedule(name, |schedule| {
                let pending = schedule.after(ids.start.saturating_sub(1)).map(|(id, _)| *id);
                for id in Vec::from_iter(pending.take_while(|id| *id < ids.end)) {
                    schedule.remove(id);
                }
            }),
            TopicChange::Head { is_last, piece } => {
                head.extend_from_slice(&piece);
                if !is_last {
                    return Ok(());
                }
                self.take_head(name, TopicHead::from_bytes(head.split().freeze())?, effects)
            }
            TopicChange::Index { piece } => {
                let piece = IndexPiece::from_bytes(piece).map_err(|_| Refusal::Invalid)?;
                self.follow_erasure(name, &piece);
                let taken =
                    self.with(name, |topic| topic.subjects.get_or_insert_default().take(piece))?;
                taken.map_err(|_| Refusal::Invalid)
            }
            TopicChange::Delete { marks } => {
                self.delete(name, effects);
                self.relayed.set_marks(name, marks, &self.topics);
                Ok(())
            }
            TopicChange::Trim { first } => {
                // A sealed topic keeps its records until the cut deletes it.
                self.trim(name, first, effects).ok();
                Ok(())
            }
            TopicChange::Records { .. } | TopicChange::Scheduled { .. } => Err(Refusal::Invalid),
        }
    }

    fn take_head(
        &mut self,
        name: &Bytes,
        head: TopicHead,
        effects: &mut Effects,
    ) -> Result<(), Refusal> {
        let base = &self.existing(name)?.groups;
        let groups = head.groups.as_ref().map(|it| Groups::decode_since(it, base)).transpose();
        let groups = groups.map_err(|_| Refusal::Invalid)?;
        let before = base.len();
        let after = groups.as_ref().map_or(before, Groups::len);
        if !self.admits_groups(name, after.saturating_sub(before)) {
            return Err(Refusal::GroupsFull { limit: CONSUMER_GROUPS_MAX as u64 });
        }
        head.options.check().map_err(|_| Refusal::Invalid)?;
        self.consumer_groups = self.consumer_groups - before + after;
        let next_scheduled = head.next_scheduled.min(NUMBER_MAX);
        self.with(name, |topic| {
            let cleaned = head.cleaned;
            let ahead = head.ahead.min(NUMBER_MAX);
            topic.origin = topic.origin.map(|origin| TopicSource { cleaned, ahead, ..origin });
            topic.options = head.options;
            topic.queue.options = head.queue;
            topic.round = topic.round.filter(|_| {
                head.options.compaction.is_some()
                    || head.queue.until_consumed
                    || topic.subjects.is_some()
            });
            topic.move_first(head.first);
            topic.skip_to(head.end);
            topic.timestamp = topic.timestamp.max(head.timestamp);
            topic.schedule.next_id = topic.schedule.next_id.max(next_scheduled);
            topic.schedule.cancelled = if next_scheduled > 0 { head.cancelled } else { 0 };
            topic.lineages = head.lineages.into_iter().map(|it| (it.id, it)).collect();
            groups.into_iter().for_each(|groups| topic.groups = groups);
        })?;
        self.schedules.next_id = self.schedules.next_id.max(next_scheduled);
        self.relayed.set_marks(name, head.marks, &self.topics);
        self.update_age_limit(name, head.options, effects);
        self.update_timers(name);
        self.take_cursors(name, head.cursors)
    }

    /// Sets the copied cursors. Each replaces a cursor of the same name that a reader has stored in
    /// the standby.
    fn take_cursors(&mut self, name: &Bytes, cursors: Vec<(Bytes, u64)>) -> Result<(), Refusal> {
        for cursor in self.existing(name)?.copied.cursors.clone() {
            self.clear_cursor(name, &cursor)?;
        }
        for (cursor, offset) in cursors {
            self.set_cursor(name, &cursor, Expected::Any, offset)?;
            let topic = self.topics.get_mut(name).map(Arc::make_mut);
            topic.map(|it| it.copied.cursors.insert(Bytes::copy_from_slice(&cursor)));
        }
        Ok(())
    }
}

impl TopicState {
    /// Drops the records that the source has dropped, also those that were never copied.
    fn move_first(&mut self, first: u64) {
        self.skip = None;
        self.trim(first);
        if self.points.len() == 0 {
            self.next = self.next.max(first);
            self.first = self.next;
        }
    }

    /// Indexes `count` staged records, which end at the offset `end`.
    fn take_points(
        &mut self,
        points: &[IndexPoint],
        [end, count]: [u64; 2],
        latest: u64,
        stamp: u32,
    ) -> Result<(), Refusal> {
        if points.first().is_none_or(|first| first.offset < self.next) {
            return Err(Refusal::OffsetMismatch { current: self.next });
        }
        // Readers accept gaps only if `cleaned` is nonzero.
        self.cleaned = self.cleaned.max(u64::from(end - self.next > count));
        self.stamp = self.stamp.max(stamp);
        for (place, point) in points.iter().enumerate() {
            let offset = if place == 0 { self.next } else { point.offset };
            let timestamp = self.timestamp.max(point.timestamp);
            self.points.push(IndexPoint { offset, timestamp, stamp: self.stamp, ..*point });
            self.bytes += u64::from(point.bytes);
        }
        self.next = end;
        self.timestamp = self.timestamp.max(latest);
        Ok(())
    }

    /// Turns a copy into an ordinary topic at log time `now`. This cluster's log time is `shift`
    /// ahead of the source's.
    fn take_over(&mut self, now: u64, shift: i64) {
        (self.origin, self.copied) = Default::default();
        self.schedule.shift(shift);
        self.groups.take_over(now, shift);
        if self.cleaned > 1 {
            self.groups.compacted(self.cleaned);
        }
    }
}

/// Reduces a change in the entry at `index` to the data that its commit needs. `following` is the
/// number of bytes that follow the change in the entry.
fn residue_of(change: TopicChange, index: u64, following: usize) -> Option<ChangeResidue> {
    if let TopicChange::Records { first, batches } = change {
        let batches = Batch::take_all(&mut batches.clone()).ok()?;
        let mut points = Vec::<IndexPoint>::new();
        let mut latest = 0;
        let mut count = 0;
        for batch in &batches {
            record::walk(&batch.records, batch.count, zmesh_base::feature::LEVEL_MAX, |_| {})
                .ok()?;
            let bytes = u32::try_from(batch.records.len()).ok()?;
            latest = batch.timestamp.max(latest);
            count += u64::from(batch.count);
            if points.last().is_none_or(|last| last.bytes + bytes > POINT_BYTES) {
                let offset = batch.base;
                let timestamp = latest;
                points.push(IndexPoint {
                    offset,
                    index,
                    timestamp,
                    stamp: 0,
                    bytes: 0,
                    span: 0,
                    checksum: 0,
                });
            }
            let last = points.last_mut()?;
            last.bytes += bytes;
            last.checksum = checksum(last.checksum, batch);
        }
        let end = batches.last()?.end()?;
        return Some(ChangeResidue::Records { first, end, count, latest, points });
    }
    let TopicChange::Scheduled { items } = change else {
        return Some(ChangeResidue::Whole { change });
    };
    let entries = release::items(items).map(|(item, rest)| {
        let size = |bytes: usize| u32::try_from(bytes).map_err(|_| Malformed);
        (item.base.max(item.timestamp) < NUMBER_MAX).then_some(()).ok_or(Malformed)?;
        Ok(StagedEntry {
            id: item.base,
            due: item.timestamp,
            from_end: size(item.records.len() + rest + following)?,
            bytes: size(item.records.len())?,
            checksum: crc32c::crc32c(&item.records),
        })
    });
    Some(ChangeResidue::Scheduled { entries: entries.collect::<Result<_, Malformed>>().ok()? })
}
