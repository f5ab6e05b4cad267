//! Defines which state of the log a copy must have, and computes its digests.
//!
//! The patterns here name every field, so a new field does not compile until it is either hashed,
//! or ignored with the reason why it belongs to one cluster.
//!
//! Pure. The caller reads the records, because they are in the Raft log.

use std::collections::HashMap;

use bytes::Bytes;
use zmesh_replica::digest::{PartDigests, digest_of};

use crate::log::batch::Batch;
use crate::log::command::query::Read;
use crate::log::record;
use crate::machine::LogMachine;
use crate::machine::scan::PAGE_BYTES_MAX;
use crate::schedule::pending::ScheduleEntry;
use crate::topic::TopicState;
use crate::topic::queue::QueueState;

/// Hashes the records of one topic.
///
/// Each cluster compacts at its own pace, so two equal topics may store different records. Below
/// the offset up to which the source has removed individual records, the digest therefore counts
/// only those that compaction keeps: the last record of each key, or the unfinished records of a
/// queue.
pub struct RecordDigest<'a> {
    name: &'a Bytes,
    topic: &'a TopicState,
    part: String,
    next: u64,
    /// Maps the digest of a key to the digest of its latest record, provided that the record is not
    /// a tombstone and is below [`TopicState::thinned_below`].
    latest: HashMap<u128, u128>,
}

impl LogMachine {
    /// Adds a topic's state, except for its records, to `digests`. Returns the hasher for the
    /// records.
    pub(crate) fn digest<'a>(
        &'a self,
        name: &'a Bytes,
        digests: &mut PartDigests,
    ) -> Option<RecordDigest<'a>> {
        let Self {
            topics,
            // Hashed with each topic, below.
            relayed,
            // Each Raft group has its own clocks and log, and the ids of records follow its clock.
            time: _,
            clock: _,
            extent: _,
            schedules: _,
            standby: _,
            erasure: _,
            pager: _,
            last_command: _,
            // Derived from the topics.
            catalog: _,
            timers: _,
            key_scans: _,
            low_water_marks: _,
            bytes: _,
            ages: _,
            cursors: _,
            consumer_groups: _,
        } = self;
        let topic = &**topics.get(name)?;
        let TopicState {
            options,
            subjects,
            timestamp,
            cursors,
            groups,
            schedule,
            // Holds belong to the mirrors and dumps of one cluster.
            queue: QueueState { options: queue, holds: _ },
            // Hashed below, through the topic's start and end and with its consumer groups.
            first: _,
            next: _,
            skip: _,
            lineages: _,
            // How the records are stored, and how long they have been here.
            id: _,
            bytes: _,
            stamp: _,
            open: _,
            points: _,
            cleaned: _,
            round: _,
            // Only a copy has these. They describe its source.
            copied,
            origin,
        } = topic;
        let part = |what: &str| format!("topic {}: {what}", String::from_utf8_lossy(name));
        digests.part(&part("options")).value(options).value(queue);
        digests.part(&part("records")).numbers(&[topic.start(), topic.end(), *timestamp]);
        for piece in subjects.iter().flat_map(|index| index.pieces(None)) {
            digests.part(&part("subject index")).value(&piece);
        }
        for (source, through) in relayed.marks_of(name) {
            digests.part(&part("progress of the outbox")).numbers(&[source]).value(&through);
        }
        // Readers may store cursors of their own in a standby, so only the copied ones count.
        for (cursor, offset) in
            cursors.iter().filter(|it| origin.is_none() || copied.cursors.contains(it.0))
        {
            digests.part(&part("cursors")).bytes(cursor).numbers(&[*offset]);
        }
        if !groups.is_blank() {
            let hasher = digests.part(&part("consumer groups")).bytes(&groups.encode());
            groups.ids().fold(hasher, |hasher, id| hasher.value(&self.lineage_of(topic, id)));
        }
        let scheduled = part("scheduled records");
        for (id, ScheduleEntry { due, bytes, checksum, index: _, from_end: _ }) in schedule.after(0)
        {
            digests.part(&scheduled).numbers(&[*id, *due, (*bytes).into(), (*checksum).into()]);
        }
        let part = part("records");
        let next = topic.start();
        Some(RecordDigest { name, topic, part, next, latest: HashMap::new() })
    }
}

impl RecordDigest<'_> {
    /// The read of the next records, if any are left.
    pub fn next_read(&self) -> Option<Read> {
        let topic = self.name.clone();
        let id = self.topic.id;
        let from = self.next;
        let read = Read { topic, id, from, bytes_max: PAGE_BYTES_MAX, records_max: u32::MAX };
        (from < self.topic.read_end()).then_some(read)
    }

    /// Hashes the batches that the last read has returned. Returns `None` if there are none, or
    /// they are damaged.
    pub fn take(&mut self, batches: &[Batch], digests: &mut PartDigests) -> Option<()> {
        let from = std::mem::replace(&mut self.next, batches.last()?.end()?);
        let is_compacted = self.topic.options.compaction.is_some();
        let is_thinned = self.topic.thinning() != Default::default();
        // Below this offset, one cluster may have removed a record that the other still has.
        let thinned = if is_thinned { self.topic.thinned_below() } else { 0 };
        for batch in batches {
            for (offset, found) in (batch.base..).zip(batch.decode_with_headers().ok()?) {
                // A key supersedes earlier records only in a compacted topic.
                let key =
                    found.record.key.as_ref().filter(|_| is_compacted).map(|it| digest_of(&[it]));
                let is_tombstone = found.record.value.is_empty();
                let place = [offset, batch.timestamp];
                let content = record::encode(&[found]).ok()?;
                // A read returns whole batches, so the first may begin before the wanted offset.
                if offset < from {
                    continue;
                }
                // The key's earlier record is superseded, so either cluster may have removed it.
                if let Some(key) = key {
                    self.latest.remove(&key);
                }
                // Both clusters must have every record from `thinned` on, and the records of a
                // queue that were delivered and are still unfinished.
                if offset >= thinned || (key.is_none() && self.topic.groups.has_delivery(offset)) {
                    digests.part(&self.part).numbers(&place).bytes(&content);
                } else if let Some(key) = key.filter(|_| !is_tombstone) {
                    // The record counts only if no later one supersedes it, so `finish` adds it. A
                    // tombstone does not count, because compaction eventually drops it.
                    self.latest.insert(
                        key,
                        digest_of(&[place.map(u64::to_le_bytes).as_flattened(), &content]),
                    );
                }
            }
        }
        Some(())
    }

    /// Adds the latest record of each key. The digests are summed, because the map has no order.
    pub fn finish(self, digests: &mut PartDigests) {
        digests.part(&self.part).value(&self.latest.into_values().fold(0, u128::wrapping_add));
    }
}
