//! The leader's work on scheduled records: appending those that are due, and relocating the others.
//!
//! Queries read the records and build the commands. Applying a command verifies each record against
//! its checksum, so a stale or repeated command changes nothing.
//!
//! Pure.

use bytes::{Bytes, BytesMut};

use crate::codec::Row;
use crate::log::Refusal;
use crate::log::table::ReleaseScheduled;
use crate::machine::LogMachine;
use crate::machine::part::RelocationPart;
use crate::replica::AppliedLog;
use crate::schedule::payloads::ScheduledPayloads;
use crate::schedule::pending::ScheduleEntry;
use crate::schedule::release;
use crate::topic::TopicState;

/// Maximum records per release, so that other commands keep their latency. The due topics share
/// them, so a backlog in one does not delay the others.
const RELEASE_RECORDS: usize = 1_024;
/// Maximum bytes per release, unless a single record is larger.
const RELEASE_BYTES: usize = 256 << 10;

impl LogMachine {
    /// Runs a topic's timer. The records are appended by the leader's next release.
    pub(in crate::machine) fn mark_due(&mut self, name: &Bytes) {
        self.with_schedule(name, |schedule| schedule.is_due = true).ok();
    }

    /// The topics that wait for a release. A mirror waits for its source or its promotion instead,
    /// and a full topic for its consumers.
    pub(in crate::machine) fn due_topics(&self) -> impl Iterator<Item = (&Bytes, &TopicState)> {
        let topics = self.schedules.due.iter().filter_map(|it| Some((it, &**self.topics.get(it)?)));
        topics.filter(|(_, topic)| {
            !topic.is_mirror()
                && !topic.is_full()
                && (topic.subjects.is_none() || topic.releasable(self.time.time).next().is_some())
        })
    }

    /// Builds the next release, which is empty if nothing is due.
    pub(in crate::machine) fn next_release(
        &self,
        turn: u32,
        past: &dyn AppliedLog,
    ) -> Result<Bytes, Refusal> {
        let mut topics: Vec<_> = self.due_topics().take(RELEASE_RECORDS).collect();
        let shares = topics.len().max(1);
        topics.rotate_left(turn as usize % shares);
        let mut payloads = ScheduledPayloads::new(past, self.time.ahead);
        let mut out = BytesMut::new();
        let mut failure = None;
        out.extend_from_slice(ReleaseScheduled::OPCODE);
        for (name, topic) in topics {
            let mut due =
                topic.releasable(self.time.time).take(RELEASE_RECORDS / shares).peekable();
            let first_bytes = due.peek().map_or(0, |(_, first)| first.bytes as usize);
            if out.len() > 1 && out.len() + first_bytes > RELEASE_BYTES {
                continue;
            }
            match payloads.read(due, RELEASE_BYTES / shares) {
                Ok(items) => release::put_part(&mut out, name, topic.id, &items),
                // A topic that cannot be read must not hold up the others.
                Err(refusal) => failure = Some(refusal),
            }
        }
        match out.len() {
            1 => failure.map_or(Ok(Bytes::new()), Err),
            _ => Ok(out.freeze()),
        }
    }

    /// Applies a release.
    pub(in crate::machine) fn release(&mut self, index: u64, parts: Bytes, level: u32) {
        for part in RelocationPart::all(parts) {
            let Some(ids) = self.due_ids(&part) else { continue };
            let place = self.place(index);
            let append = |topic: &mut TopicState| {
                let batches = release::batches(part.batches.clone(), topic.end());
                topic.copy(place, &batches);
                batches
            };
            let batches = self.with(&part.topic, append).unwrap_or_default();
            self.index_jobs(&part.topic, &batches, level);
            self.with_schedule(&part.topic, |it| ids.iter().all(|id| it.remove(*id))).ok();
        }
    }

    /// The ids in a part of a release, provided that all are pending, due, unaltered and in order,
    /// and that the topic has room for them.
    fn due_ids(&self, part: &RelocationPart) -> Option<Vec<u64>> {
        let topic =
            self.topics.get(&part.topic).filter(|it| it.id == part.id && !it.is_mirror())?;
        let mut ids = Vec::new();
        let mut last = None;
        let mut fits = topic.fitting();
        for (item, _) in release::items(part.batches.clone()) {
            let pending = topic.schedule.get(item.base)?;
            let key = Some((pending.due, item.base));
            (last < key
                && pending.due < self.time.time
                && pending.is(&item.records)
                && fits(pending))
            .then_some(())?;
            last = key;
            ids.push(item.base);
        }
        Some(ids)
    }

    /// Applies a part of the relocation at `index`, which `following` bytes of its command follow.
    pub(in crate::machine) fn relocate_scheduled(
        &mut self,
        index: u64,
        part: &RelocationPart,
        following: usize,
    ) {
        let is_of_topic = |topic: &TopicState| topic.id == part.id && topic.schedule.count() > 0;
        if !self.topics.get(&part.topic).is_some_and(|topic| is_of_topic(topic)) {
            return;
        }
        self.with_schedule(&part.topic, |schedule| {
            for (item, rest) in release::items(part.batches.clone()) {
                if let Ok(from_end) = u32::try_from(item.records.len() + rest + following) {
                    schedule.relocate(item.base, &item.records, index, from_end);
                }
            }
        })
        .ok();
    }
}

impl TopicState {
    /// The records that are due at log time `now`, as far as the topic has room.
    fn releasable(&self, now: u64) -> impl Iterator<Item = (u64, ScheduleEntry)> {
        let mut fits = self.fitting();
        self.schedule.due(now).take_while(move |(_, pending)| fits(pending))
    }

    /// Tells for one record after another whether a subject index has room for it. Sizes are
    /// overestimated, so an empty index takes any record, which could otherwise wait forever.
    fn fitting(&self) -> impl FnMut(&ScheduleEntry) -> bool {
        let (mut records, mut bytes) = self.room();
        let (overhead, mut is_empty) = self.subjects.as_ref().map_or((0, false), |index| {
            let options = &index.head.options;
            let overhead =
                u64::from(options.record_overhead) + options.default_subject.len() as u64;
            (overhead, index.rows.count == 0)
        });
        move |pending| {
            let size = u64::from(pending.bytes) + overhead;
            let fits = std::mem::take(&mut is_empty) || records > 0 && size <= bytes;
            records = records.saturating_sub(1);
            bytes = bytes.saturating_sub(size);
            fits
        }
    }
}
