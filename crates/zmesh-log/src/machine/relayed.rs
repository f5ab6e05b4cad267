//! What the log accepts from a store's outbox: appends, exactly once, and acknowledgements.
//!
//! A relay always sends the oldest entries that the outbox has for a topic, and removes them only
//! after the log has confirmed them. So an append is new exactly if its first sequence number is
//! above the topic's mark. Marks belong to names, and outlive the deletion of a topic.
//!
//! ```text
//! section  marks u32 | (topic | sources u8 | (source u64 | through u128)...)...
//!          | appends u32 | append... | epoch u64 | groups u32 | (id u64 | count u32 | end u64...)...
//! append   topic | topic id u64 | source u64 | earlier mark u128 | first offset u64
//!          | count u32 | (revision u64 | offset u64)...
//! ```
//!
//! Pure. Invariant: a relayed append is the first entry of its index point, so a read never has to
//! decide whether one was applied.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use zmesh_base::feature::Feature;

use super::{LogMachine, TOPICS_MAX};
use crate::codec::{Malformed, Reader, Row, Writer};
use crate::log::batch::Batch;
use crate::log::command::Append;
use crate::log::command::answer::AppendedRange;
use crate::log::command::refusal::Refusal;
use crate::log::relayed::{
    Intake, Lineage, Placements, ProcessedJobs, RelayedOffset, Run, name, sequence,
};
use crate::log::table::{FindGroup, FindRelayed, ListPlacements, RelayedAppend};
use crate::mutant::log_appends_duplicates;
use crate::replica::Effects;
use crate::topic::TopicState;

/// Maximum sources per topic. There is a second one only after the store was replaced.
const SOURCES_MAX: usize = 4;
/// The number of marks at which those of deleted topics are dropped.
const MARKS_MAX: usize = 2 * TOPICS_MAX;
/// The number of recent transactions whose offsets are known. An append without any counts as one.
const TRANSACTIONS_MAX: usize = zmesh_base::limit::LOCATED_TRANSACTIONS;

/// What the Raft group has received from outboxes.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct RelayState {
    /// By topic, each source with its last sequence number; the most recent source is last.
    marks: BTreeMap<Bytes, Vec<(u64, u128)>>,
    /// Oldest first. A standby does not copy them: they only spare clients a search.
    recent: VecDeque<Arc<Placed>>,
    /// The number of transactions in `recent`.
    transactions: usize,
    /// The number of recoveries.
    epoch: u64,
    /// The [ends](Lineage::ends) of the consumer groups that existed at the last recovery, by id.
    ends: BTreeMap<u64, Vec<u64>>,
}

/// The transactions of one append.
#[derive(Debug, Eq, PartialEq)]
struct Placed {
    topic: Bytes,
    topic_id: u64,
    source: u64,
    /// The topic's mark before the append, and the offset of its first record.
    before: u128,
    first: u64,
    /// The revision of each transaction with the offset of its first record, sorted.
    offsets: Vec<(u64, u64)>,
}

impl LogMachine {
    pub(super) fn find_relayed(&self, query: &FindRelayed) -> RelayedOffset {
        self.relayed.offset(&query.topic, query.source, query.revision)
    }

    pub(super) fn find_group(&self, query: &FindGroup) -> Option<u64> {
        let mut topics = self.topics.get(&*query.topic).into_iter().chain(self.topics.values());
        topics.any(|topic| topic.groups.id(&query.group) == Some(query.id)).then_some(query.id)
    }

    pub(super) fn lineage(&self, topic: &Bytes, group: &str) -> Option<Lineage> {
        let topic = self.topics.get(topic)?;
        Some(self.lineage_of(topic, topic.groups.id(group)?))
    }

    pub(super) fn lineage_of(&self, topic: &TopicState, id: u64) -> Lineage {
        topic.lineages.get(&id).cloned().unwrap_or_else(|| {
            let ends = self.relayed.ends.get(&id).cloned().unwrap_or_default();
            Lineage { id, first_epoch: self.relayed.epoch.saturating_sub(ends.len() as u64), ends }
        })
    }

    /// Notes where the records of each consumer group end, and returns the new epoch.
    pub(super) fn begin_epoch(&mut self) -> u64 {
        let mut earlier = std::mem::take(&mut self.relayed.ends);
        for topic in
            self.topics.values_mut().filter(|it| !it.lineages.is_empty()).map(Arc::make_mut)
        {
            let end = topic.end();
            topic.lineages.values_mut().for_each(|lineage| lineage.ends.push(end));
        }
        for topic in self.topics.values() {
            for id in topic.groups.ids().filter(|id| !topic.lineages.contains_key(id)) {
                let mut ends = earlier.remove(&id).unwrap_or_default();
                ends.push(topic.end());
                self.relayed.ends.insert(id, ends);
            }
        }
        self.relayed.epoch = self.relayed.epoch.saturating_add(1);
        self.relayed.epoch
    }

    /// The intake as of before the first append that has an entry after `revision`.
    pub(super) fn intake_at(&self, name: &Bytes, source: u64, revision: u64) -> Option<Intake> {
        let mut intake = self.intake(name, source);
        let last = sequence(revision, u64::MAX);
        if let Some(view) = intake.view.as_mut().filter(|_| intake.through > last) {
            let is_first_later = |it: &&Arc<Placed>| {
                (it.topic_id, it.source) == (view.id, source) && it.before <= last
            };
            let placed = self.relayed.recent.iter().rev().find(is_first_later)?;
            view.first = view.first.min(placed.first);
            view.next = placed.first;
            intake.through = placed.before;
        }
        Some(intake)
    }

    pub(super) fn placements(&self, query: &ListPlacements) -> Placements {
        let ListPlacements { topic: ref name, source, after } = *query;
        let through = self.relayed.through(name, source);
        let Some(topic) = self.topics.get(&**name) else {
            return Placements { through, ..Placements::default() };
        };
        let mut appends = Vec::new();
        let mut last = through;
        let mut recent = self.relayed.recent.iter().rev();
        while last > after
            && let Some(placed) = recent.find(|it| (it.topic_id, it.source) == (topic.id, source))
        {
            appends.push((placed.before, placed.first));
            last = placed.before;
        }
        appends.reverse();
        Placements { through, end: topic.end(), appends }
    }

    pub(super) fn intake(&self, name: &Bytes, source: u64) -> Intake {
        // The outbox waits for the end of a restore.
        let is_mirror =
            self.topics.get(name).is_some_and(|it| it.is_mirror() && !it.is_restoring());
        Intake { through: self.relayed.through(name, source), is_mirror, view: self.topic(name) }
    }

    pub(super) fn append_relayed(
        &mut self,
        index: u64,
        RelayedAppend { source, first, last, transactions, append }: RelayedAppend,
        level: u32,
    ) -> Result<Intake, Refusal> {
        // A copy, because the slice would keep the whole frame in memory.
        let topic = Bytes::copy_from_slice(&append.topic);
        let before = self.relayed.through(&topic, source);
        if first > before || log_appends_duplicates::is_planted() {
            self.skip_append(&append);
            let Append { timestamp, count, ref records, .. } = append;
            let records = records.clone();
            let AppendedRange { id: topic_id, first, .. } = self.append(index, append, level)?;
            if Feature::JobPipelines.is_enabled_at(level) {
                self.index_relayed_jobs(&topic, Batch { base: first, timestamp, count, records });
            }
            let place = |(revision, skip): (u64, u64)| (revision, first.saturating_add(skip));
            let offsets = transactions.into_iter().map(place).collect();
            self.relayed.mark(&topic, source, last);
            let topic = topic.clone();
            self.relayed.place(Placed { topic, topic_id, source, before, first, offsets });
            self.relayed.limit_marks(&self.topics);
        }
        Ok(self.intake(&topic, source))
    }

    /// Acknowledges records in the consumer group with this name and id, if it still exists.
    pub(super) fn acknowledge(
        &mut self,
        index: u64,
        jobs: &ProcessedJobs,
        effects: &mut Effects,
    ) -> Result<Vec<Run>, Refusal> {
        let ProcessedJobs { topic: name, group, id, records } = jobs;
        let Some(lineage) = self.lineage(name, group).filter(|it| it.id == *id) else {
            return Ok(Vec::new());
        };
        // A recovery has lost the others, and their offsets belong to new records.
        let surviving = records.iter().filter(|(epoch, offset)| lineage.epoch(*offset) == *epoch);
        let offsets = &Vec::from_iter(surviving.map(|(_, offset)| *offset));
        let topic = self.existing(name)?;
        for command in topic.groups.acknowledgements(group, offsets) {
            let command = command.request().map_err(|_| Refusal::Invalid)?;
            self.group(index, name, &command, effects)?;
        }
        let topic = self.existing(name)?;
        let ranges = topic.groups.settled_around(
            group,
            offsets,
            self.has(Feature::JobTransactions, effects),
            Feature::FinalCancellations.is_enabled_at(effects.level()),
        );
        Ok(ranges.into_iter().flat_map(|range| lineage.runs(range)).collect())
    }
}

impl RelayState {
    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(super) fn marks_of(&self, topic: &Bytes) -> Vec<(u64, u128)> {
        self.marks.get(topic).cloned().unwrap_or_default()
    }

    /// Replaces the marks of a topic with those of another cluster.
    pub(super) fn set_marks<T>(
        &mut self,
        topic: &Bytes,
        marks: Vec<(u64, u128)>,
        topics: &BTreeMap<Bytes, T>,
    ) {
        self.marks.remove(topic);
        let topic = Bytes::copy_from_slice(topic);
        marks.into_iter().for_each(|(source, through)| self.mark(&topic, source, through));
        self.limit_marks(topics);
    }

    fn limit_marks<T>(&mut self, topics: &BTreeMap<Bytes, T>) {
        if self.marks.len() > MARKS_MAX {
            self.marks.retain(|name, _| topics.contains_key(name));
        }
    }

    fn through(&self, topic: &Bytes, source: u64) -> u128 {
        let mark = self.marks.get(topic).into_iter().flatten().find(|mark| mark.0 == source);
        mark.map_or(0, |mark| mark.1)
    }

    fn offset(&self, topic: &Bytes, source: u64, revision: u64) -> RelayedOffset {
        let find = |placed: &Arc<Placed>| {
            let offsets =
                (placed.source == source && placed.topic == topic).then_some(&placed.offsets)?;
            let at = offsets.binary_search_by_key(&revision, |it| it.0).ok()?;
            Some(RelayedOffset::At(offsets[at].1))
        };
        // A transaction's records precede the feed's records of the same revision.
        if self.through(topic, source) < sequence(revision, 0) {
            RelayedOffset::Pending
        } else {
            self.recent.iter().rev().find_map(find).unwrap_or(RelayedOffset::Unknown)
        }
    }

    fn mark(&mut self, topic: &Bytes, source: u64, through: u128) {
        let marks = self.marks.entry(topic.clone()).or_default();
        marks.retain(|mark| mark.0 != source);
        marks.push((source, through));
        marks.drain(..marks.len().saturating_sub(SOURCES_MAX));
    }

    fn place(&mut self, placed: Placed) {
        self.transactions += placed.offsets.len().max(1);
        self.recent.push_back(Arc::new(placed));
        while self.transactions > TRANSACTIONS_MAX
            && let Some(oldest) = self.recent.pop_front()
        {
            self.transactions -= oldest.offsets.len().max(1);
        }
    }

    /// Writes the snapshot section, or nothing if nothing was ever relayed or recovered.
    pub(super) fn write(&self, out: &mut BytesMut) {
        if self.marks.is_empty() && self.epoch == 0 {
            return;
        }
        out.put_list(&Vec::from_iter(&self.marks), |out, (topic, marks)| {
            out.put_name(topic);
            out.put_u8(u8::try_from(marks.len()).expect("sources are bounded"));
            for (source, through) in *marks {
                out.put_u64_le(*source);
                out.put_u128_le(*through);
            }
        });
        out.put_list(&Vec::from_iter(&self.recent), |out, placed| {
            out.put_name(&placed.topic);
            out.put_u64_le(placed.topic_id);
            out.put_u64_le(placed.source);
            out.put_u128_le(placed.before);
            out.put_u64_le(placed.first);
            out.put_list(&placed.offsets, |out, (revision, offset)| {
                out.put_u64_le(*revision);
                out.put_u64_le(*offset);
            });
        });
        out.put_u64_le(self.epoch);
        out.put_list(&Vec::from_iter(&self.ends), |out, (id, ends)| {
            out.put_u64_le(**id);
            out.put_list(ends, |out, end| out.put_u64_le(*end));
        });
    }

    /// Reads the output of [`write`](Self::write), and nothing else.
    pub(super) fn read(section: &Bytes) -> Result<Self, Malformed> {
        let input = &mut section.clone();
        let mut relayed = Self::default();
        for _ in 0..input.u32()? {
            let topic = Bytes::copy_from_slice(&name(input)?);
            for _ in 0..input.u8()? {
                relayed.mark(&topic, input.u64()?, input.try_get_u128_le()?);
            }
        }
        for _ in 0..input.u32()? {
            let topic = Bytes::copy_from_slice(&name(input)?);
            let topic_id = input.u64()?;
            let source = input.u64()?;
            let before = input.try_get_u128_le()?;
            let first = input.u64()?;
            let offsets = input.list(|input| Ok((input.u64()?, input.u64()?)))?;
            relayed.place(Placed { topic, topic_id, source, before, first, offsets });
        }
        relayed.epoch = input.u64()?;
        relayed.ends.extend(input.list(|input| Ok((input.u64()?, input.list(Bytes::u64)?)))?);
        let mut canonical = BytesMut::new();
        relayed.write(&mut canonical);
        (canonical == section).then_some(relayed).ok_or(Malformed)
    }
}
