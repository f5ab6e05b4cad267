//! The state machine of one Raft group of topics.
//!
//! Pure and deterministic: equal commands produce equal states, and equal states produce equal
//! snapshots. The state machine holds no records, only an index ([`TopicState`]) into the Raft log,
//! which has the only copy. Time enters as stamps and ticks; see [`clock`].
//!
//! Invariant: the derived fields (`low_water_marks`, `ages`, `cursors`, `consumer_groups`,
//! `timers`, `key_scans`) agree with the topics.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as Input;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use catalog::SubjectCatalog;
use copy::standby::LogStandby;
use erasure::ErasureState;
use legacy::apply_timer_changes;
use part::RelocationPart;
use relayed::RelayState;
use rewrite::Relocation;
use schedule::Schedules;
use timers::LogTimers;
use zmesh_commands::internals::*;
use zmesh_replica::__private::Copying;

use crate::codec::Row;
use crate::index::ages::Ages;
use crate::index::extent::LogExtent;
use crate::log::batch::Batch;
use crate::log::command::answer::{AppendedRange, NamedPage, Page, TopicView};
use crate::log::command::query::{PAGE_ROWS_MAX, Read};
use crate::log::command::refusal::Refusal;
use crate::log::command::{Append, Expected};
use crate::log::options::TopicOptions;
use crate::log::subjects::{PurgeRange, SubjectFilter};
use crate::log::table::{
    AcknowledgeJobs, AppendEach, ListCursors, ListTopics, LogCommand, PlaceBarrier, ReadRecords,
    peek,
};
use crate::replica::{
    Alarm, AppliedLog, DiskUse, Effects, Footprint, Growth, Image, Inspector, InvalidSnapshot,
    Logged, Stamp, StateMachine,
};
use crate::schedule::release;
use crate::subjects::IndexPager;
use crate::topic::{RecordLocation, TopicState};

mod catalog;
mod clock;
pub mod copy;
mod costs;
mod discards;
mod dispatch;
pub(crate) mod erasure;
mod groups;
mod jobs;
pub(crate) mod key_scans;
mod legacy;
mod mirrors;
pub(crate) mod paging;
pub(crate) mod part;
mod permissions;
mod queues;
mod relayed;
pub(crate) mod rewrite;
mod rounds;
pub(crate) mod scan;
mod schedule;
mod snapshot;
mod subjects;
mod timers;

/// Maximum topics per Raft group.
pub const TOPICS_MAX: usize = zmesh_base::limit::TOPICS;
/// Maximum cursors per topic.
pub const TOPIC_CURSORS_MAX: usize = zmesh_base::limit::TOPIC_CURSORS;
/// Maximum cursors per Raft group, across all topics.
pub const CURSORS_MAX: usize = zmesh_base::limit::CURSORS;
/// Maximum consumer groups per Raft group, across all topics without a subject index.
pub const CONSUMER_GROUPS_MAX: usize = zmesh_base::limit::CONSUMER_GROUPS;
/// On a nearly full disk, relocation stays within the first of this many parts of the log.
const STRIPE_PARTS: u64 = 256;
const STRIPE_BYTES_MIN: u64 = 512 << 10;

/// The maximum step of record age, in seconds.
pub(crate) const STEP_MAX: u32 = 10;

/// The state machine of one Raft group of topics. See the [module documentation](super).
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct LogMachine {
    /// Shared with snapshots that are being written.
    pub(crate) topics: BTreeMap<Bytes, Arc<TopicState>>,
    /// Log time, which is 0 until the first stamp.
    time: Logged,
    timers: LogTimers,
    /// The topics with an ordered consumer group that needs a scan.
    key_scans: BTreeSet<Bytes>,
    relayed: RelayState,
    schedules: Schedules,
    catalog: SubjectCatalog,
    pager: IndexPager,
    standby: Option<LogStandby>,
    erasure: ErasureState,
    /// Measures record age: seconds elapsed while there was a leader and an age limit to enforce.
    pub(crate) clock: u32,
    /// Tracks the total size of all commands.
    extent: LogExtent,
    /// The names of non-empty topics, keyed by low-water mark and topic id.
    low_water_marks: BTreeMap<(u64, u64), Bytes>,
    /// Total bytes of retained records.
    bytes: u64,
    /// The shortest age limit, in seconds, of each topic that has one.
    ages: Ages,
    /// The number of cursors across all topics.
    cursors: usize,
    /// The number of consumer groups across all topics.
    consumer_groups: usize,
    last_command: LastCommand,
}

/// The log index of the last command, or 0 after a snapshot. It tells a waiting query that a topic or
/// a consumer is gone, and not still to come. No response depends on it, so it is no part of the state.
#[derive(Clone, Copy, Debug, Default, Eq)]
struct LastCommand(u64);

impl PartialEq for LastCommand {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl LogMachine {
    /// Creates a state machine with no topics.
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty machine whose subject indexes may be larger than memory.
    pub(crate) fn with_pager(pager: IndexPager) -> Self {
        Self { pager, ..Self::default() }
    }

    /// The number of topics.
    pub fn len(&self) -> usize {
        self.topics.len()
    }

    /// Whether there are no topics.
    pub fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// The options and state of a topic.
    pub fn topic(&self, name: &[u8]) -> Option<TopicView> {
        self.topics.get(name).map(|topic| topic.view())
    }

    /// Creates a state with these topics, and computes the derived fields.
    pub(crate) fn from_parts(
        topics: BTreeMap<Bytes, Arc<TopicState>>,
        clock: u32,
        extent: LogExtent,
    ) -> Self {
        let floor = |(name, topic): (&Bytes, &Arc<TopicState>)| {
            topic.floor().map(|floor| ((floor, topic.id), name.clone()))
        };
        let low_water_marks = topics.iter().filter_map(floor).collect();
        let bytes = topics.values().map(|topic| topic.bytes).fold(0, u64::saturating_add);
        let mut ages = Ages::default();
        topics.iter().for_each(|(name, topic)| ages.set(name, topic.options.shortest_seconds()));
        let cursors = topics.values().map(|topic| topic.cursors.len()).sum();
        let consumer_groups = topics.values().map(|topic| topic.groups.len()).sum();
        let mut schedules = Schedules::default();
        topics.values().for_each(|topic| schedules.add(&topic.schedule));
        Self {
            topics,
            schedules,
            clock,
            extent,
            low_water_marks,
            bytes,
            ages,
            cursors,
            consumer_groups,
            ..Self::default()
        }
    }

    /// Rejects a command addressed to a different incarnation of the topic.
    fn check_id(&self, command: &LogCommand, id: Option<u64>) -> Result<(), Refusal> {
        let Some(was) = id else { return Ok(()) };
        let name = command.restrictable_topic().ok_or(Refusal::Invalid)?;
        match self.topics.get(name).ok_or(Refusal::TopicUnknown)?.id {
            is if is == was => Ok(()),
            is => Err(Refusal::TopicRemade { was, is }),
        }
    }

    fn append(&mut self, index: u64, append: Append, level: u32) -> Result<AppendedRange, Refusal> {
        self.check_writable(&append.topic, level)?;
        let Append { topic: name, expected, must_exist, timestamp, count, records } = append;
        let (options, next) = match self.topics.get(&name) {
            Some(it) => it.check_room(&records, count).map(|()| (it.options, it.end()))?,
            None if must_exist => return Err(Refusal::TopicUnknown),
            None => (TopicOptions::default(), 0),
        };
        options.admit(&records, count, level)?;
        // In practice, a topic never exhausts its offsets.
        let Some(end) = next.checked_add(u64::from(count)) else { return Err(Refusal::Records) };
        if expected.is_some_and(|expected| expected != next) {
            return Err(Refusal::OffsetMismatch { current: next });
        }
        if !self.topics.contains_key(&name) {
            self.insert(index, &name, options)?;
        }
        let place = self.place(index);
        let batch = Batch { base: next, timestamp, count, records };
        let id = self.with(&name, |topic| {
            topic.append(place, &batch);
            topic.id
        })?;
        Ok(AppendedRange { id, first: next, next: end })
    }

    /// The location of the current command's records.
    fn place(&self, index: u64) -> RecordLocation {
        let stamp = self.clock.saturating_add(self.step().unwrap_or(STEP_MAX));
        RecordLocation { index, position: self.extent.position(), stamp, wall: self.wall() }
    }

    /// Adds a topic whose options the caller has validated.
    fn insert(&mut self, index: u64, name: &Bytes, options: TopicOptions) -> Result<(), Refusal> {
        if self.topics.len() >= TOPICS_MAX {
            return Err(Refusal::TopicsFull { limit: TOPICS_MAX as u64 });
        }
        // Copy the name: it is a slice of the received frame, which would otherwise stay in memory
        // as long as the topic exists.
        let name = Bytes::copy_from_slice(name);
        self.topics.insert(name, Arc::new(TopicState::new(index, options)));
        Ok(())
    }

    fn create(
        &mut self,
        index: u64,
        name: &Bytes,
        options: TopicOptions,
        effects: &mut Effects,
    ) -> Result<TopicView, Refusal> {
        match self.topics.get(name) {
            Some(topic) if topic.shown_options() != options => return Err(Refusal::TopicExists),
            Some(_) => {}
            None => {
                self.insert(index, name, options)?;
                self.update_age_limit(name, options, effects);
            }
        }
        self.topic(name).ok_or(Refusal::TopicUnknown)
    }

    fn configure(
        &mut self,
        name: &Bytes,
        options: TopicOptions,
        effects: &mut Effects,
    ) -> Result<TopicView, Refusal> {
        if self.has_subjects(name) {
            return self.configure_indexed(name, options);
        }
        let view = self.with(name, |topic| {
            topic.options = options;
            topic.round = topic.round.filter(|_| options.compaction.is_some());
            topic.trim_to_size();
            topic.view()
        })?;
        self.update_age_limit(name, options, effects);
        Ok(view)
    }

    fn delete(&mut self, name: &Bytes, effects: &mut Effects) {
        if let Some(topic) = self.topics.remove(name) {
            if let Some(floor) = topic.floor() {
                self.low_water_marks.remove(&(floor, topic.id));
            }
            self.bytes = self.bytes.saturating_sub(topic.bytes);
            self.schedules.remove(&topic.schedule);
            self.cursors -= topic.cursors.len();
            self.consumer_groups -= topic.groups.len();
            topic.groups.alarms().for_each(|alarm| effects.clear_alarm(alarm.id));
            let options = TopicOptions { age: None, compaction: None, ..topic.options };
            self.update_age_limit(name, options, effects);
            self.update_timers(name);
        }
    }

    fn trim(&mut self, name: &Bytes, before: u64, effects: &mut Effects) -> Result<u64, Refusal> {
        if self.has_subjects(name) {
            self.purge(name, SubjectFilter::default(), PurgeRange::Before(before))?;
            return self.existing(name).map(|it| it.start().max(before.min(it.end())));
        }
        let mut alarms = Vec::new();
        let first = self.with(name, |topic| {
            topic.trim(before);
            topic.groups.trim(topic.first, &mut alarms);
            topic.first
        })?;
        apply_timer_changes(name, alarms, effects);
        self.update_timers(name);
        Ok(first)
    }

    fn set_cursor(
        &mut self,
        name: &Bytes,
        cursor: &Bytes,
        expected: Expected,
        offset: u64,
    ) -> Result<(), Refusal> {
        let topic = self.topics.get_mut(name).ok_or(Refusal::TopicUnknown)?;
        let current = topic.cursors.get(cursor).copied();
        match (expected, current) {
            (Expected::Absent, Some(current)) => return Err(Refusal::CursorMismatch { current }),
            (Expected::Offset(_), None) => return Err(Refusal::CursorMissing),
            (Expected::Offset(expected), Some(current)) if expected != current => {
                return Err(Refusal::CursorMismatch { current });
            }
            (Expected::Any | Expected::Absent | Expected::Offset(_), _) => {}
        }
        if current.is_none() {
            for (has, limit) in
                [(topic.cursors.len(), TOPIC_CURSORS_MAX), (self.cursors, CURSORS_MAX)]
            {
                if has >= limit {
                    return Err(Refusal::CursorsFull { limit: limit as u64 });
                }
            }
            self.cursors += 1;
        }
        let topic = Arc::make_mut(topic);
        topic.cursors.insert(Bytes::copy_from_slice(cursor), offset);
        topic.copied.cursors.remove(cursor);
        Ok(())
    }

    fn clear_cursor(&mut self, name: &Bytes, cursor: &Bytes) -> Result<(), Refusal> {
        let topic = self.topics.get_mut(name).ok_or(Refusal::TopicUnknown)?;
        if topic.cursors.contains_key(cursor) {
            Arc::make_mut(topic).clear_cursor(cursor);
            self.cursors -= 1;
            // Without the mark of a mirror, copied consumer groups become local.
            self.update_timers(name);
        }
        Ok(())
    }

    /// Changes a topic, and updates the derived fields.
    fn with<T>(
        &mut self,
        name: &Bytes,
        change: impl FnOnce(&mut TopicState) -> T,
    ) -> Result<T, Refusal> {
        let topic = self.topics.get_mut(name).ok_or(Refusal::TopicUnknown)?;
        let before = topic.floor();
        let bytes = topic.bytes;
        let topic = Arc::make_mut(topic);
        let changed = change(topic);
        let is_indexed = topic.subjects.is_some();
        if is_indexed {
            topic.settle_index(self.time);
            topic.subjects.iter_mut().for_each(|index| index.rows.page_out(&self.pager));
        }
        let is_ordered = !is_indexed && topic.groups.trim_ordered(topic.first);
        let after = topic.floor();
        self.bytes = self.bytes.saturating_sub(bytes).saturating_add(topic.bytes);
        let id = topic.id;
        if before != after {
            before.map(|floor| self.low_water_marks.remove(&(floor, id)));
            // Use the stored name: `name` may be a slice that would keep a whole frame alive.
            let kept = self.topics.get_key_value(name).map(|(kept, _)| kept.clone());
            if let (Some(floor), Some(kept)) = (after, kept) {
                self.low_water_marks.insert((floor, id), kept);
            }
        }
        if is_ordered || is_indexed {
            self.update_group_timers(name);
        }
        if is_indexed {
            self.update_catalog(name);
        }
        Ok(changed)
    }

    /// Updates the index for relocated records.
    fn carry(&mut self, index: u64, parts: &Bytes) {
        let mut rest = parts.clone();
        while let Some(part) = RelocationPart::take(&mut rest) {
            if part.index == release::SCHEDULED {
                self.relocate_scheduled(index, &part, rest.len());
                continue;
            }
            let topic = self.topics.get(&part.topic);
            let may_move = |topic: &TopicState| topic.points.swept() < self.movable_points(topic);
            if let Some(name) =
                topic.filter(|it| part.is_next_of(it) && may_move(it)).map(|_| &part.topic)
            {
                self.repeat_erasure(name);
                self.with(name, |topic| topic.carry(index)).ok();
            }
        }
    }

    /// The number of points of a topic that may be relocated now. See [`copy::standby`].
    fn movable_points(&self, topic: &TopicState) -> usize {
        topic.points.len().saturating_sub(usize::from(self.has_staged() && topic.origin.is_some()))
    }

    /// Collects the records to relocate: those whose old entries keep the Raft log from being
    /// truncated to its target size.
    fn spare(&self, slack: u64, past: &dyn AppliedLog) -> Result<Bytes, Refusal> {
        let wanted = self.retained_bytes().saturating_mul(2).saturating_add(slack);
        let is_due = self.log_floor().is_some_and(|floor| self.extent.since(floor) > wanted);
        let end = if is_due { self.extent.last(wanted) } else { 0 };
        self.relocation_below(end, Relocation::new(past))
    }

    /// Like [`Self::relocation_below`], but only from the oldest part of the log. Space is freed from
    /// there, so relocating one whole topic after another would need space for all of them.
    fn oldest_relocation_below(&self, end: u64, past: &dyn AppliedLog) -> Result<Bytes, Refusal> {
        let floor = self.log_floor().unwrap_or(end);
        let log = self.extent.since(floor);
        let later = log.saturating_sub((log / STRIPE_PARTS).max(STRIPE_BYTES_MIN));
        let stripe_end = if later == 0 { end } else { self.extent.last(later).max(floor + 1) };
        let mut carry = Relocation::new(past);
        carry.stripe_end = end.min(stripe_end);
        self.relocation_below(carry.stripe_end, carry)
    }

    /// Collects the next records of the topics that have some in entries below `end`.
    fn relocation_below(&self, end: u64, mut carry: Relocation<'_>) -> Result<Bytes, Refusal> {
        carry.spares_last_points = self.has_staged();
        for name in self.low_water_marks.range(..(end, 0)).map(|(_, name)| name) {
            if let Some(topic) = self.topics.get(name) {
                carry.add_below(name, topic, end)?;
            }
            if carry.is_full() {
                break;
            }
        }
        Ok(carry.finish())
    }

    /// Closes the topic's last index point after an append that is in the Raft log but was not
    /// applied, so that reads do not include its records.
    fn skip_append(&mut self, append: &Append) {
        if let Some(topic) = self.topics.get_mut(&append.topic)
            && topic.open.is_some()
        {
            Arc::make_mut(topic).close();
        }
    }

    /// The same for any command that was not applied.
    fn skip_command(&mut self, command: &Bytes) {
        let each = || peek::<AppendEach>(command).filter(|it| self.has_subjects(&it.append.topic));
        if let Some(append) = Append::peek(command).or_else(|| Some(each()?.append)) {
            self.skip_append(&append);
        }
    }

    fn existing(&self, name: &Bytes) -> Result<&TopicState, Refusal> {
        self.topics.get(name).map(Arc::as_ref).ok_or(Refusal::TopicUnknown)
    }

    fn list_topics(
        &self,
        query: &ListTopics,
        is_listed: impl Fn(&Bytes) -> bool,
    ) -> NamedPage<TopicView> {
        let ListTopics { prefix, after, limit } = query;
        page(&self.topics, prefix, after, *limit, |name, topic| {
            is_listed(name).then(|| topic.view())
        })
    }

    fn list_cursors(&self, query: &ListCursors) -> Result<NamedPage<u64>, Refusal> {
        let cursors = &self.existing(&query.topic)?.cursors;
        Ok(page(cursors, &[], &query.after, query.limit, |_, offset| Some(*offset)))
    }

    fn read(&self, query: &ReadRecords, past: &dyn AppliedLog) -> Result<Page, Refusal> {
        let ReadRecords { read, headers } = query;
        let topic = self.topics.get(&read.topic).filter(|it| read.id == 0 || read.id == it.id);
        let mut page = scan::read(topic.ok_or(Refusal::TopicUnknown)?, read, past)?;
        if headers.is_none() {
            page.batches = page.batches.into_iter().map(Batch::without_headers).collect();
        }
        Ok(page)
    }

    /// Whether this replica is known to have applied the command that created a topic or a consumer.
    fn has_created(&self, id: u64) -> bool {
        id <= self.last_command.0
    }

    /// Whether a read must wait for records.
    fn is_ahead(&self, read: &Read) -> bool {
        match self.topics.get(&read.topic) {
            Some(topic) if read.id == 0 || read.id == topic.id => read.from >= topic.read_end(),
            // A lagging replica may not have applied the topic's recreation yet.
            Some(topic) => topic.id < read.id,
            // The topic is unknown. A read without a topic id waits for its creation. A read with
            // an id fails, and the reader then asks the leader whether the topic was deleted or
            // this replica is lagging.
            None => read.id == 0,
        }
    }
}

impl StateMachine for LogMachine {
    fn apply(&mut self, index: u64, command: &Bytes, effects: &mut Effects) -> Bytes {
        self.last_command = LastCommand(index);
        self.apply_command(index, command, effects)
    }

    fn skip(&mut self, index: u64, command: &Bytes) {
        self.skip_command(command);
        self.extent.add(index, command.len(), self.log_floor());
    }

    fn query(&self, query: &Bytes, past: &dyn AppliedLog) -> Bytes {
        self.answer_query(query, past)
    }

    fn poll_query(&self, query: &Bytes, past: &dyn AppliedLog) -> Option<Bytes> {
        self.may_answer(query).then(|| self.query(query, past))
    }

    fn may_answer(&self, query: &Bytes) -> bool {
        !self.must_wait(query)
    }

    fn recovered(&self) -> Option<Bytes> {
        AcknowledgeJobs { jobs: None }.request().ok()
    }

    fn inspector(&self) -> Option<&'static dyn Inspector> {
        Some(&permissions::LogInspector)
    }

    fn log_floor(&self) -> Option<u64> {
        let retained = self.low_water_marks.first_key_value().map(|((floor, _), _)| *floor);
        retained.into_iter().chain(self.standby.and_then(|it| it.staged_from)).min()
    }

    fn log_bytes_since(&self, index: u64) -> u64 {
        self.log_floor().map_or(0, |floor| self.extent.since(index.max(floor)))
    }

    fn is_barrier(&self, command: &Bytes) -> bool {
        PlaceBarrier::matches(command)
    }

    fn last_barrier(&self) -> Option<u64> {
        self.erasure.barrier
    }

    fn alarms(&self) -> Vec<Alarm> {
        self.all_alarms()
    }

    fn log_time(&self) -> Option<Logged> {
        Some(self.time)
    }

    fn advance(&mut self, stamp: Stamp, effects: &mut Effects) {
        self.advance_clock(stamp, effects);
    }

    fn tick(&mut self, index: u64, effects: &mut Effects) {
        self.run_timers(index, effects);
    }

    fn next_timer(&self, after: u64) -> Option<u64> {
        self.timers.next(after)
    }

    fn footprint(&self) -> Footprint {
        self.measure()
    }

    fn growth(&self, command: &Bytes) -> Option<Growth> {
        self.growth_of(command)
    }

    fn disk_use(&self, command: &Bytes) -> DiskUse {
        costs::disk_use(command)
    }

    fn copying(&self) -> Option<&dyn Copying> {
        Some(self)
    }

    fn copying_mut(&mut self) -> Option<&mut dyn Copying> {
        Some(self)
    }

    fn snapshot(&self) -> Image {
        let state = self.clone();
        Box::new(move |out| snapshot::write(&state, out))
    }

    fn restore(&mut self, input: &mut dyn Input) -> Result<(), InvalidSnapshot> {
        *self = snapshot::read(input, &self.pager)?;
        Ok(())
    }
}

/// Returns the rows after `after` whose names start with `prefix`, and whether more follow.
fn page<V, R>(
    all: &BTreeMap<Bytes, V>,
    prefix: &[u8],
    after: &Bytes,
    limit: u16,
    row: impl Fn(&Bytes, &V) -> Option<R>,
) -> NamedPage<R> {
    let limit = usize::from(limit.clamp(1, PAGE_ROWS_MAX));
    let is_after = |name: &[u8]| after.is_empty() || name > after.as_ref();
    let begin = prefix.max(after.as_ref());
    let rows = all.range::<[u8], _>((Bound::Included(begin), Bound::Unbounded));
    let mut rows = rows
        .skip_while(|(name, _)| !is_after(name))
        .take_while(|(name, _)| name.starts_with(prefix))
        .filter_map(|(name, value)| row(name, value).map(|row| (name.clone(), row)));
    NamedPage { rows: rows.by_ref().take(limit).collect(), more: rows.next().is_some() }
}

#[cfg(test)]
mod tests;
