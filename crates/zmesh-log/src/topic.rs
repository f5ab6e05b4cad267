//! The state of one topic: its offset range, its index into the Raft log, and its retention.
//!
//! Pure and deterministic. Invariants: the records from `first` to `next` are in the entries that
//! the index points cover, and every append to the topic between a point's first and last entry was
//! applied. Reading those entries in order therefore yields the offset of every record. Without a
//! subject index, the last point is never compacted, so a record exists at or after every offset
//! below `next`.

mod adoption;
mod index_edit;
pub(crate) mod indexed;
pub(crate) mod queue;
mod retention;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::changes::TopicSource;
use crate::compaction::{Compact, CompactionRound, SOURCES_MAX, SourcePoint, WHOLE_TOPIC};
use crate::consumers::{Bounds, Groups};
use crate::control::MARK;
use crate::index::points::{IndexPoint, POINT_BYTES, Points, checksum};
use crate::log::batch::Batch;
use crate::log::command::answer::{Dirty, TopicView};
use crate::log::options::{Compaction, TopicOptions, seconds};
use crate::log::relayed::Lineage;
use crate::schedule::pending::TopicSchedule;
use crate::subjects::SubjectIndex;
use queue::QueueState;

/// Maximum log entries that one point spans. This bounds the entries of other topics that a read
/// must skip.
pub(crate) const SPAN_ENTRIES: u64 = 64;
/// Maximum log bytes that one point spans, for the same reason.
const SPAN_BYTES: u64 = 64 * 1024;

/// The state of a topic.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct TopicState {
    /// The log index of the entry that created the topic.
    pub(crate) id: u64,
    pub(crate) options: TopicOptions,
    /// The oldest retained offset.
    pub(crate) first: u64,
    /// The offset after the last record.
    pub(crate) next: u64,
    /// The offset of the next record, if a mirror has skipped the offsets from `next` up to it. A
    /// topic without records skips by moving `first` and `next` instead.
    pub(crate) skip: Option<u64>,
    /// Total record bytes of all points.
    pub(crate) bytes: u64,
    /// The highest record timestamp so far.
    pub(crate) timestamp: u64,
    /// An upper bound on when the newest record was appended, on the replicated clock.
    pub(crate) stamp: u32,
    /// The byte position in the log where the last point starts, while appends may still extend
    /// that point. `None` once the point is closed.
    pub(crate) open: Option<u64>,
    pub(crate) points: Points,
    /// The records below this offset contain no duplicate keys.
    pub(crate) cleaned: u64,
    /// The compaction round that drives the current sweep, if any.
    pub(crate) round: Option<CompactionRound>,
    pub(crate) cursors: BTreeMap<Bytes, u64>,
    pub(crate) groups: Groups,
    pub(crate) copied: Copied,
    pub(crate) schedule: TopicSchedule,
    pub(crate) queue: QueueState,
    /// Set while it is a topic of a standby.
    pub(crate) origin: Option<TopicSource>,
    /// The lineages of the consumer groups that came from another cluster, by id.
    pub(crate) lineages: BTreeMap<u64, Lineage>,
    /// With an index, only the records that have a row exist; see [`start`](Self::start).
    pub(crate) subjects: Option<Box<SubjectIndex>>,
}

/// The cursors and consumer groups of a mirror that follow those of its source.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Copied {
    pub(crate) cursors: BTreeSet<Bytes>,
    pub(crate) groups: BTreeSet<String>,
}

/// The log location and append time of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordLocation {
    /// The log index of its entry.
    pub(crate) index: u64,
    /// The total size of all preceding commands.
    pub(crate) position: u64,
    /// The wall time of the replicated clock.
    pub(crate) wall: u64,
    /// An upper bound on its append time, on the replicated clock.
    pub(crate) stamp: u32,
}

impl TopicState {
    pub(crate) fn new(id: u64, options: TopicOptions) -> Self {
        Self {
            id,
            options,
            first: 0,
            next: 0,
            skip: None,
            bytes: 0,
            timestamp: 0,
            stamp: 0,
            open: None,
            points: Points::default(),
            cleaned: 0,
            round: None,
            cursors: BTreeMap::new(),
            groups: Groups::new(),
            copied: Copied::default(),
            schedule: TopicSchedule::default(),
            queue: QueueState::default(),
            origin: None,
            lineages: BTreeMap::new(),
            subjects: None,
        }
    }

    /// Indexes a batch that starts at the next offset.
    pub(crate) fn append(&mut self, place: RecordLocation, batch: &Batch) {
        match self.subjects {
            Some(_) => self.add_rows(batch, place.wall, place.wall),
            None => self.groups.appended(self.end(), batch),
        }
        self.store(place, batch);
    }

    /// Like [`append`](Self::append), for records that the subject index has already.
    pub(crate) fn store(&mut self, place: RecordLocation, batch: &Batch) {
        self.take_skip();
        let bytes = u32::try_from(batch.records.len()).expect("batch size is bounded");
        // Readers of a topic with a subject index see the times of its rows.
        let timestamp = self.subjects.as_ref().map_or(batch.timestamp, |it| it.head.last_time);
        self.timestamp = self.timestamp.max(timestamp);
        // The stamp includes the clock step, which may shrink. Take the maximum so that stamps
        // never decrease.
        self.stamp = self.stamp.max(place.stamp);
        let open = self.open;
        match self.points.last() {
            Some(last) if open.is_some_and(|began| fits(last, began, place, bytes)) => {
                let last = self.points.last_mut().expect("the last point was just matched");
                last.bytes += bytes;
                last.checksum = checksum(last.checksum, batch);
                last.span =
                    u32::try_from(place.index - last.index).expect("a span is below SPAN_ENTRIES");
            }
            Some(_) | None => {
                self.points.push(IndexPoint {
                    offset: self.next,
                    index: place.index,
                    timestamp: self.timestamp,
                    stamp: self.stamp,
                    bytes,
                    span: 0,
                    checksum: checksum(0, batch),
                });
                self.open = Some(place.position);
            }
        }
        self.next += u64::from(batch.count);
        self.bytes += u64::from(bytes);
        self.trim_to_size();
    }

    /// Indexes batches from another cluster, or scheduled records that are due. They get a point of
    /// their own, because the offsets within a point of ordinary appends must be consecutive.
    pub(crate) fn copy(&mut self, place: RecordLocation, batches: &[Batch]) {
        let (Some(first), Some(end)) = (batches.first(), batches.last().and_then(Batch::end))
        else {
            return;
        };
        self.take_skip();
        if self.points.len() == 0 {
            // An empty mirror starts at the source's first offset.
            self.first = first.base;
            self.next = first.base;
        }
        let count: u64 = batches.iter().map(|batch| u64::from(batch.count)).sum();
        if end - self.next > count {
            // The batches have gaps. Readers accept gaps only if `cleaned` is nonzero. The value 1
            // is always true, because the single record below it cannot have a duplicate key.
            self.cleaned = self.cleaned.max(1);
        }
        let bytes = batches.iter().map(|batch| batch.records.len()).sum::<usize>();
        let bytes = u32::try_from(bytes).expect("command size is bounded");
        self.stamp = self.stamp.max(place.stamp);
        self.points.push(IndexPoint {
            offset: self.next,
            index: place.index,
            timestamp: self.timestamp.max(first.timestamp),
            stamp: self.stamp,
            bytes,
            span: 0,
            checksum: batches.iter().fold(0, checksum),
        });
        let latest = batches.iter().map(|batch| batch.timestamp).max();
        self.timestamp = self.timestamp.max(latest.unwrap_or(0));
        batches.iter().for_each(|batch| self.add_rows(batch, batch.timestamp, place.wall));
        self.next = end;
        self.open = None;
        self.bytes += u64::from(bytes);
        self.trim_to_size();
    }

    /// The offset of the next record.
    pub(crate) fn end(&self) -> u64 {
        self.skip.unwrap_or(self.next)
    }

    /// Makes sure that no further record gets an offset below `offset`.
    pub(crate) fn skip_to(&mut self, offset: u64) {
        if offset > self.end() {
            self.skip = Some(offset);
            self.open = None;
            if self.points.len() == 0 {
                self.take_skip();
            }
        }
    }

    /// Moves `next` past the skipped offsets. The topic must be empty, or about to get a record.
    fn take_skip(&mut self) {
        let Some(offset) = self.skip.take() else { return };
        self.next = offset;
        match self.points.len() {
            0 => self.first = offset,
            // Readers accept the gap only if `cleaned` is nonzero.
            _ => self.cleaned = self.cleaned.max(1),
        }
    }

    /// Deletes a cursor. Without the mark of a mirror, all positions are local.
    pub(crate) fn clear_cursor(&mut self, cursor: &[u8]) {
        self.cursors.remove(cursor);
        self.copied.cursors.remove(cursor);
        if cursor == MARK && self.origin.is_none() {
            self.copied = Copied::default();
        }
    }

    /// Whether the topic mirrors another cluster and so rejects ordinary appends.
    pub(crate) fn is_mirror(&self) -> bool {
        self.cursors.contains_key(MARK)
    }

    /// Closes the last point, because no point may span an append that was not applied.
    pub(crate) fn close(&mut self) {
        self.open = None;
    }

    /// The offset after the last record of a point.
    pub(crate) fn end_of(&self, point: usize) -> u64 {
        self.points.at(point + 1).map_or(self.next, |next| next.offset)
    }

    /// The low-water mark: the lowest log index that holds records of this topic.
    pub(crate) fn floor(&self) -> Option<u64> {
        self.points.floor().into_iter().chain(self.schedule.floor()).min()
    }

    /// Relocates the next point of the sweep to entry `index`.
    pub(crate) fn carry(&mut self, index: u64) {
        let Some(point) = self.points.sweep() else { return };
        self.points.push_swept(IndexPoint { index, span: 0, ..point });
        // The point was swept without being compacted, which aborts the round.
        self.round = None;
        if self.points.settle() {
            // The last point has moved, so later appends cannot extend it.
            self.open = None;
        }
    }

    // ---- key compaction --------------------------------------------------------------------

    /// The ranges for a compaction round, if one is due at time `clock`.
    pub(crate) fn dirty(&self, name: &Bytes, clock: u32) -> Option<Dirty> {
        let Compaction { after, tombstones_for, dirty_percent } = self.options.compaction?;
        let from = self.cleaned.max(self.first);
        let until = self.older_than(after, clock).min(self.compactable_end());
        let is_dirty = |point: &&IndexPoint| (from..until).contains(&point.offset);
        let points = self.points.iter().filter(is_dirty);
        let bytes: u64 = points.map(|point| u64::from(point.bytes)).sum();
        let is_due = u128::from(bytes) * 100 >= u128::from(self.bytes) * u128::from(dirty_percent);
        (bytes > 0 && is_due).then(|| Dirty {
            topic: name.clone(),
            id: self.id,
            from,
            until,
            // A round starts at the oldest record, so a key's older values are always dropped no
            // later than its tombstone.
            tombstones: self.older_than(tombstones_for, clock),
        })
    }

    /// The offset below which single records may be removed. A copy goes no further than its source.
    fn compactable_end(&self) -> u64 {
        self.origin.map_or(u64::MAX, |origin| self.round_down(origin.cleaned).unwrap_or(0))
    }

    /// The offset below which all points are at least `age` old. The last point is always excluded.
    pub(crate) fn older_than(&self, age: std::time::Duration, clock: u32) -> u64 {
        let last = self.points.len().saturating_sub(1);
        let old = match seconds(age) {
            0 => last,
            // A point is old enough once the next point's first record is.
            age => {
                let begun = |point: &IndexPoint| point.stamp.saturating_add(age) <= clock;
                self.points.partition(begun).saturating_sub(1)
            }
        };
        self.points.at(old.min(last)).map_or(self.first, |point| point.offset)
    }

    /// Starts a compaction round with id `index`. The round ends at `until`, rounded down to the
    /// start of a point; within a page, [`Self::page_in`] does that. Returns that end offset, or
    /// `None` if no round can start.
    pub(crate) fn begin_round(&mut self, index: u64, until: u64) -> Option<u64> {
        let is_whole = until == WHOLE_TOPIC && self.subjects.is_some();
        let until = if is_whole { self.next } else { self.round_down(until)? };
        let is_queue = self.options.compaction.is_none();
        let from = if is_queue { self.first } else { self.cleaned.max(self.first) };
        let may_begin = !is_queue || self.queue.options.until_consumed || self.subjects.is_some();
        if !may_begin || self.points.swept() > 0 || until <= from {
            return None;
        }
        if is_whole {
            self.close();
        }
        // Readers must accept the gaps of a queue even if its round is aborted.
        self.cleaned = self.cleaned.max(is_queue.into());
        self.round = Some(CompactionRound { id: index, until });
        Some(until)
    }

    /// The start of the point that holds `offset`; `offset` itself if that point is paged out.
    fn round_down(&self, offset: u64) -> Option<u64> {
        let position = self.points.partition(|point| point.offset <= offset).checked_sub(1)?;
        let start = self.points.at(position)?.offset;
        Some(if self.points.page(position).is_some() { offset } else { start })
    }

    /// Replaces a page with its points, and applies the limits that fall within it. Returns false
    /// if they are not the points of the next page.
    pub(crate) fn page_in(&mut self, points: &[IndexPoint]) -> bool {
        if !self.points.page_in(points) {
            return false;
        }
        if let Some(round) = self.round.filter(|round| round.until < self.next) {
            let until = self.round_down(round.until).unwrap_or(round.until);
            self.round = Some(CompactionRound { until, ..round });
            self.settle_round();
        }
        self.trim(self.first);
        self.trim_to_size();
        true
    }

    /// Replaces points with their surviving records. Returns false if the step does not match the
    /// round.
    pub(crate) fn compact(&mut self, index: u64, step: &Compact, level: u32) -> bool {
        let is_of_round = self.round.is_some_and(|round| round.id == step.round);
        let sources = if is_of_round { self.sources(step) } else { None };
        let points = sources.as_ref().and_then(|sources| step.points(index, sources, level));
        let (Some(sources), Some(points)) = (sources, points) else { return false };
        for source in sources {
            self.points.sweep();
            self.bytes -= u64::from(source.point.bytes);
        }
        for point in points {
            self.bytes += u64::from(point.bytes);
            self.points.push_swept(point);
        }
        // Drop any new point whose records are all below the oldest retained offset.
        self.trim(self.first);
        self.settle_round();
        if self.points.settle() && self.points.len() == 0 {
            self.first = self.next;
            self.take_skip();
        }
        true
    }

    /// The points that a step replaces, if they are next in the sweep and in the round.
    fn sources(&self, step: &Compact) -> Option<Vec<SourcePoint>> {
        let until = self.round?.until;
        if step.sources.is_empty() || step.sources.len() > SOURCES_MAX {
            return None;
        }
        let source = |(position, (index, checksum)): (usize, &(u64, u32))| {
            let point = self.points.at(position)?;
            let end = self.end_of(position);
            let matches = (point.index, point.checksum) == (*index, *checksum)
                && end <= until
                && self.points.page(position).is_none();
            let next = self.points.at(position + 1);
            let newest = next.map_or((self.timestamp, self.stamp), |it| (it.timestamp, it.stamp));
            matches.then_some(SourcePoint { point: *point, end, newest })
        };
        (self.points.swept()..).zip(&step.sources).map(source).collect()
    }

    /// Ends the round if it is complete.
    fn settle_round(&mut self) {
        let Some(CompactionRound { until, .. }) = self.round else { return };
        let next = self.points.at(self.points.swept()).map(|point| point.offset);
        if next.is_none_or(|next| next >= until) {
            self.round = None;
            self.cleaned = until;
            if self.origin.is_none() {
                self.groups.compacted(until);
            }
        }
    }

    /// The offset range available to the topic's consumer groups.
    pub(crate) fn bounds(&self) -> Bounds {
        Bounds { first: self.start().min(self.next), next: self.next }
    }

    pub(crate) fn view(&self) -> TopicView {
        TopicView {
            id: self.id,
            options: self.shown_options(),
            first: self.start(),
            next: self.end(),
            bytes: self.subjects.as_ref().map_or(self.bytes, |index| index.rows.bytes),
            timestamp: self.timestamp,
            cursors: u32::try_from(self.cursors.len()).unwrap_or(u32::MAX),
        }
    }
}

/// Whether a batch can extend the last point, which starts at byte position `began`.
fn fits(last: &IndexPoint, began: u64, place: RecordLocation, bytes: u32) -> bool {
    place.index.checked_sub(last.index).is_some_and(|span| span < SPAN_ENTRIES)
        && place.position - began < SPAN_BYTES
        && last.bytes.saturating_add(bytes) <= POINT_BYTES
}
