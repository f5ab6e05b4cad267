//! Finds the changes that lead a standby's topics to a cut.
//!
//! Pure. The caller reads the records that a plan names, because they are in the Raft log.

use std::iter::once;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use crate::changes::{Thinning, TopicChange, TopicHead, TopicPosition};
use crate::codec::{Encoding, Plain, Repeated, Wire};
use crate::log::batch::Batch;
use crate::log::command::query::{PAGE_ROWS_MAX, Read};
use crate::log::record;
use crate::machine::LogMachine;
use crate::schedule::Listing;
use crate::scope::is_of_cluster;
use crate::topic::TopicState;

/// The size limit for the records in one change, and for one piece of a topic's head.
const CHANGE_BYTES: u32 = 256 << 10;

/// The changes that bring one topic of a standby up to date. They are sent in the order of the
/// fields.
#[derive(Debug)]
pub struct TopicPlan {
    pub topic: Bytes,
    pub opening: Option<TopicChange>,
    /// The offsets that the standby lacks.
    pub offsets: Range<u64>,
    /// The standby lacks the scheduled records after this id.
    pub scheduled_after: Option<u64>,
    pub closing: Vec<TopicChange>,
    id: u64,
    first: u64,
    ahead: u64,
}

impl LogMachine {
    /// Encodes a page of the positions of this log's topics, from which a standby resumes.
    pub(in crate::machine) fn positions_after(&self, after: &Bytes) -> Bytes {
        let topics = self.topics_of_cluster().skip_while(|(name, _)| *name <= after);
        let positions = topics.take(PAGE_ROWS_MAX.into()).map(|(name, topic)| TopicPosition {
            origin: topic.origin.map_or(0, |origin| origin.id),
            is_legacy: topic.origin.is_none() && topic.is_mirror(),
            ..topic.position(name)
        });
        Repeated::<Plain>::encode(&Vec::from_iter(positions))
    }

    /// The plans for the topics that have changed since an earlier cut.
    pub(crate) fn plans_since<'a>(&'a self, cut: &'a Self) -> impl Iterator<Item = TopicPlan> {
        // Each topic's head depends on these two values, so all heads are resent if one changes.
        let is_alike =
            (self.time.ahead, self.relayed.epoch()) == (cut.time.ahead, cut.relayed.epoch());
        let deleted = cut.topics_of_cluster().filter(|(name, _)| !self.topics.contains_key(*name));
        let changed = self.topics_of_cluster().filter_map(move |(name, topic)| {
            let before = cut.topics.get(name).filter(|it| it.id == topic.id);
            // Topics are shared copy-on-write with pins, so the same pointer means no change.
            let is_same = is_alike && before.is_some_and(|it| Arc::ptr_eq(it, topic));
            let position = before.map(|it| it.position(name));
            (!is_same).then(|| self.plan_of(name, topic, position.as_ref(), before.map(|it| &**it)))
        });
        deleted.map(move |(name, _)| self.plan(name, None)).chain(changed)
    }

    /// The names of the topics that are copied to a standby.
    pub(crate) fn copied_names(&self) -> impl Iterator<Item = &Bytes> {
        self.topics_of_cluster().map(|(name, _)| name)
    }

    /// The plan for one topic, given the standby's `position` in it. If the topic does not exist
    /// here, the plan deletes the standby's copy.
    pub(crate) fn plan(&self, name: &Bytes, position: Option<&TopicPosition>) -> TopicPlan {
        if let Some(topic) = self.topics.get(name) {
            return self.plan_of(name, topic, position, None);
        }
        TopicPlan {
            topic: name.clone(),
            opening: Some(TopicChange::Delete { marks: self.relayed.marks_of(name) }),
            offsets: 0..0,
            scheduled_after: None,
            closing: Vec::new(),
            id: 0,
            first: 0,
            ahead: 0,
        }
    }

    pub(super) fn topics_of_cluster(&self) -> impl Iterator<Item = (&Bytes, &Arc<TopicState>)> {
        self.topics.iter().filter(|(name, _)| str::from_utf8(name).is_ok_and(is_of_cluster))
    }

    fn plan_of(
        &self,
        name: &Bytes,
        topic: &TopicState,
        position: Option<&TopicPosition>,
        before: Option<&TopicState>,
    ) -> TopicPlan {
        // A copy that cannot be continued is treated as missing, so it is replaced.
        let position = position.filter(|it| topic.continues(it, before.map(|_| self.clock)));
        let before = position.and(before);
        let origin = topic.id;
        let (opening, from, known) = match position {
            None => (Some(TopicChange::Begin { origin }), 0, 0),
            Some(it) if it.is_legacy => (Some(TopicChange::Adopt { origin }), it.next, 0),
            Some(it) => (None, it.next, it.next_scheduled),
        };
        let scheduled_after = Some(known.saturating_sub(1));
        let mut head = self.head(name, topic);
        head.groups = match before {
            Some(before) if before.groups == topic.groups => None,
            Some(before) => Some(topic.groups.encode_since(&before.groups)),
            None => Some(topic.groups.encode()),
        };
        let head = head.to_bytes();
        let pieces = head.chunks(CHANGE_BYTES as usize).map(|piece| TopicChange::Head {
            is_last: piece.as_ptr_range().end == head.as_ptr_range().end,
            piece: head.slice_ref(piece),
        });
        let known_index = before.and_then(|it| it.subjects.as_deref());
        let index = topic.subjects.iter().flat_map(|index| index.pieces(known_index));
        let pieces = index.map(|it| TopicChange::Index { piece: it.to_bytes() }).chain(pieces);
        TopicPlan {
            topic: name.clone(),
            opening,
            offsets: from.max(topic.start())..topic.read_end(),
            scheduled_after: scheduled_after
                .filter(|it| topic.schedule.after(*it).next().is_some()),
            closing: topic.no_longer_scheduled(known, before).into_iter().chain(pieces).collect(),
            id: topic.id,
            first: topic.start(),
            ahead: self.time.ahead,
        }
    }

    pub(super) fn head(&self, name: &Bytes, topic: &TopicState) -> TopicHead {
        TopicHead {
            options: topic.options,
            queue: topic.queue.options,
            first: topic.start(),
            end: topic.end(),
            timestamp: topic.timestamp,
            cleaned: topic.thinned_below(),
            ahead: topic.origin.map_or(self.time.ahead, |origin| origin.ahead),
            next_scheduled: topic.schedule.next_id,
            cancelled: topic.schedule.cancelled,
            cursors: Vec::from_iter(topic.cursors.clone()),
            marks: self.relayed.marks_of(name),
            lineages: topic.groups.ids().map(|id| self.lineage_of(topic, id)).collect(),
            groups: None,
        }
    }
}

impl TopicState {
    /// The position of a standby that has all of this topic.
    fn position(&self, name: &Bytes) -> TopicPosition {
        TopicPosition {
            topic: name.clone(),
            origin: self.id,
            is_legacy: false,
            first: self.first,
            next: self.next,
            next_scheduled: self.schedule.next_id,
            thinning: self.thinning(),
        }
    }

    pub(super) fn thinning(&self) -> Thinning {
        let tombstones_for = self.options.compaction.map(|it| it.tombstones_for.as_secs());
        Thinning { tombstones_for, is_queue: self.queue.options.until_consumed }
    }

    /// The offset below which compaction may have removed records, here or in the source.
    pub(super) fn thinned_below(&self) -> u64 {
        let own = || self.cleaned.max(self.round.map_or(0, |round| round.until));
        self.origin.map_or_else(own, |origin| origin.cleaned)
    }

    /// Whether appending the later records makes a copy equal to this topic.
    ///
    /// That is not enough if the copy has missed a tombstone, because it would keep the deleted key
    /// for ever. Nor is it enough if records were removed under options that have changed since,
    /// because the copy would keep those records.
    ///
    /// `clock` is `None` if the standby has just connected. The options may have changed while it
    /// was away, so any tombstone may have been dropped.
    fn continues(&self, copy: &TopicPosition, clock: Option<u32>) -> bool {
        let thinned = self.thinned_below();
        let compaction = self.options.compaction;
        let has_old = |clock| {
            compaction.is_some_and(|it| self.older_than(it.tombstones_for, clock) > copy.next)
        };
        let may_miss_tombstones = self.subjects.is_none()
            && thinned > copy.next
            && copy.next > self.first
            && clock.is_none_or(has_old);
        let keeps_too_much = thinned > self.first && copy.thinning != self.thinning();
        copy.origin == self.id
            && copy.first <= self.start()
            && copy.next <= self.next
            && !(may_miss_tombstones || keeps_too_much)
    }

    /// The changes that remove the standby's scheduled records which are no longer pending here.
    /// They name the gaps between the pending ids below `known`. If the earlier state `before` is
    /// given, only the gaps in which it has a record are sent.
    fn no_longer_scheduled(&self, known: u64, before: Option<&Self>) -> Vec<TopicChange> {
        let added = || self.schedule.after(known.saturating_sub(1)).count() as u64;
        let is_intact = |it: &Self| it.schedule.count() + added() == self.schedule.count();
        if known == 0 || before.is_some_and(is_intact) {
            return Vec::new();
        }
        let ids = || self.schedule.after(0).map(|(id, _)| *id).take_while(|id| *id < known);
        let gaps = once(1).chain(ids().map(|id| id + 1)).zip(ids().chain([known]));
        let has_any = |it: &Self, ids: &Range<u64>| {
            it.schedule.after(ids.start - 1).next().is_some_and(|(id, _)| *id < ids.end)
        };
        gaps.map(|(start, end)| start..end)
            .filter(|ids| !ids.is_empty() && before.is_none_or(|it| has_any(it, ids)))
            .map(|ids| TopicChange::NotScheduled { ids })
            .collect()
    }
}

impl TopicPlan {
    /// The read of the next records, if any are left.
    pub fn next_read(&self) -> Option<Read> {
        let topic = self.topic.clone();
        let from = self.offsets.start;
        let read =
            Read { topic, id: self.id, from, bytes_max: CHANGE_BYTES, records_max: u32::MAX };
        (!self.offsets.is_empty()).then_some(read)
    }

    /// Turns the batches that the last read has returned into a change. Returns `None` if there are
    /// none, or they are damaged.
    pub fn take_batches(&mut self, found: Vec<Batch>) -> Option<TopicChange> {
        let from = self.offsets.start;
        let mut batches = BytesMut::new();
        self.offsets.start = found.last()?.end()?;
        for mut batch in found {
            // A read returns whole batches, so the standby may have the first records already.
            if let Ok(known @ 1..) = u32::try_from(from.saturating_sub(batch.base)) {
                let records = batch.decode_with_headers().ok()?;
                let records = record::encode(records.get(known as usize..)?).ok()?;
                batch = Batch { base: from, count: batch.count - known, records, ..batch };
            }
            batch.put(&mut batches);
        }
        Some(TopicChange::Records { first: self.first, batches: batches.freeze() })
    }

    /// Turns a page of scheduled records into a change. Returns `None` if the page is empty.
    pub fn take_scheduled(&mut self, listing: Listing) -> Option<TopicChange> {
        self.scheduled_after = Some(listing.items.last()?.base).filter(|_| listing.more);
        let mut items = BytesMut::new();
        for item in listing.items {
            Batch { timestamp: item.timestamp + self.ahead, ..item }.put(&mut items);
        }
        Some(TopicChange::Scheduled { items: items.freeze() })
    }
}
