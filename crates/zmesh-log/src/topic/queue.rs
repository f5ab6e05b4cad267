//! What a topic keeps and accepts as a job queue.
//!
//! The finished records before the first unfinished one are trimmed immediately. Those behind it go in a
//! compaction round, which the leader starts for a [pinned](PinnedQueue) queue.
//!
//! Invariant: a queue discards no record that every consumer group has merely started behind.
//!
//! Pure and deterministic.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::TopicState;
use crate::codec::{Name, Wire};
use crate::control::MARK;
use crate::log::jobs::RESERVATION;
use crate::log::{HolderKind, QueueHolder, QueueOptions, QueueStatus, TopicOptions};
use crate::subjects::SubjectIndex;

/// A topic with a subject index is not compacted for less garbage than this.
const GARBAGE_BYTES_MIN: u64 = 256 << 10;
/// Stands for the records that no consumer group has claimed, among the cursors that hold a queue.
const UNCLAIMED: &[u8] = b"_unclaimed";
/// While a disk is nearly full, the garbage that a round waits for is halved so many times.
pub const SHORTAGE_HALVINGS: u32 = 5;

/// The state of a topic as a queue.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct QueueState {
    pub(crate) options: QueueOptions,
    /// By the name of the mirror or dump.
    pub(crate) holds: BTreeMap<Bytes, CopyHold>,
}

/// Keeps the records from an offset on, until a log time.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub(crate) struct CopyHold {
    pub(crate) offset: u64,
    pub(crate) until: u64,
}

/// A queue in which offsets below `until` are finished, but not the first.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct PinnedQueue {
    #[wire(with = Name)]
    pub topic: Bytes,
    pub id: u64,
    pub first: u64,
    pub until: u64,
    /// How many of those offsets are not finished, at most.
    pub unfinished: u64,
    /// Whether it rejects appends for its size.
    pub is_full: bool,
    /// Grows by one or more with every record that becomes dispensable.
    pub progress: u64,
    /// About how many records a round would rewrite.
    pub survivors: u64,
}

impl TopicState {
    /// Whether it keeps its jobs for its first worker, whatever other consumer groups have read.
    pub(crate) fn is_reserved(&self) -> bool {
        self.cursors.contains_key(RESERVATION.as_bytes())
    }

    /// Whether it is nothing but what the creation of a consumer group has made.
    pub(crate) fn has_only_groups(&self) -> bool {
        !self.groups.is_empty()
            && self.end() == 0
            && self.options == TopicOptions::default()
            && self.queue.options == QueueOptions::default()
            && self.cursors.is_empty()
            && self.subjects.is_none()
            && self.origin.is_none()
    }

    /// Whether the topic rejects appends.
    pub(crate) fn is_full(&self) -> bool {
        if let Some(index) = &self.subjects {
            return index.head.options.is_sealed || matches!(self.room(), (0, _) | (_, 0));
        }
        self.is_full_of_bytes()
            || (self.queue.options.rejects_when_full
                && self.options.records.is_some_and(|limit| self.needed_records() >= limit))
    }

    /// A round cannot shrink the last point before another follows. So that does not count if it may
    /// have finished records.
    fn is_full_of_bytes(&self) -> bool {
        let limit = self.options.bytes.filter(|_| self.queue.options.rejects_when_full);
        limit.filter(|limit| self.bytes >= *limit).is_some_and(|limit| {
            let has_finished = self.needed_records() < self.next - self.first;
            let last = self.points.last().filter(|_| has_finished);
            self.bytes.saturating_sub(last.map_or(0, |it| it.bytes.into())) >= limit
        })
    }

    fn needed_records(&self) -> u64 {
        match self.groups.unfinished_max(self.bounds()) {
            Some(unfinished) if self.queue.options.until_consumed => {
                let cursors = self.readers(u64::MAX).map(|(offset, ..)| offset);
                let read = cursors.min().unwrap_or(self.next);
                unfinished.max(self.next.saturating_sub(read.max(self.first)))
            }
            Some(_) | None => self.next - self.first,
        }
    }

    /// Whether a consumer group misses something in a gap. Those of a queue had finished records.
    pub(crate) const fn counts_gaps(&self) -> bool {
        !self.queue.options.until_consumed || self.options.compaction.is_some()
    }

    /// The lowest offset that is needed at log time `now`, and by whom.
    fn oldest_need(&self, now: u64) -> Option<(u64, HolderKind, &[u8])> {
        let of_groups = self.groups.oldest_unfinished(self.next).min()?;
        self.readers(now).chain([of_groups]).min()
    }

    /// The offset below which the records are to be discarded, if there are such records.
    pub(crate) fn consumed(&self, now: u64) -> Option<u64> {
        let discards = self.queue.options.until_consumed && self.origin.is_none();
        let (offset, ..) = discards.then(|| self.oldest_need(now))??;
        Some(offset.min(self.next)).filter(|offset| *offset > self.first)
    }

    pub(crate) fn queue_status(&self, now: u64) -> QueueStatus {
        let holder = |(offset, kind, name): (u64, _, _)| {
            QueueHolder::new(offset.max(self.first), kind, String::from_utf8_lossy(name).into())
        };
        let held_by = self.oldest_need(now).map(holder).filter(|it| it.offset < self.next);
        QueueStatus::new(self.queue.options, self.is_full(), held_by)
    }

    /// Describes the topic if a round might discard something. Key compaction has rounds of its own.
    pub(crate) fn pinned(&self, name: &Bytes, now: u64) -> Option<PinnedQueue> {
        if let Some(index) = &self.subjects {
            return self.pinned_by_rows(name, index);
        }
        if !self.queue.options.until_consumed || self.options.compaction.is_some() {
            return None;
        }
        let (read, finished) = self.groups.progress()?;
        let until = self.readers(now).map(|(offset, ..)| offset).fold(read, u64::min);
        let until = until.min(self.compactable_end());
        let until = self.round_down(until.min(self.points.last()?.offset))?;
        let unfinished = self.groups.unfinished_max(self.bounds())?;
        let behind = unfinished.saturating_sub(self.next.saturating_sub(read));
        (until > self.first).then(|| PinnedQueue {
            topic: name.clone(),
            id: self.id,
            first: self.first,
            until,
            unfinished: behind,
            is_full: self.is_full_of_bytes(),
            progress: finished.saturating_add(until),
            survivors: behind + (self.next - until),
        })
    }

    /// Describes a topic with a subject index. Its records differ in size, so progress and survivors are
    /// bytes here, and the unfinished offsets are the survivors' share of the bytes.
    fn pinned_by_rows(&self, name: &Bytes, index: &SubjectIndex) -> Option<PinnedQueue> {
        let first = self.start();
        let survivors = index.rows.bytes + GARBAGE_BYTES_MIN;
        let end = self.compactable_end().min(self.groups.first_replaced().unwrap_or(u64::MAX));
        let until = self.round_down(end.min(self.points.last()?.offset))?;
        let garbage = self.bytes.saturating_sub(index.rows.bytes).min(index.head.gap_bytes);
        let has_garbage = garbage > GARBAGE_BYTES_MIN.max(survivors >> SHORTAGE_HALVINGS);
        let share = |offsets: u64| {
            let all = u128::from(survivors) + u128::from(garbage);
            let share = u128::from(offsets) * u128::from(survivors) / all;
            u64::try_from(share).unwrap_or(offsets)
        };
        (until > first && has_garbage && index.rows.count < self.next - first).then(|| {
            PinnedQueue {
                topic: name.clone(),
                id: self.id,
                first,
                until,
                unfinished: share(until - first),
                is_full: false,
                progress: index.head.gap_bytes,
                survivors,
            }
        })
    }

    /// Whether it keeps jobs that no consumer group will get.
    pub(crate) fn has_unclaimed(&self) -> bool {
        self.first < self.groups.claimed_from()
    }

    /// The cursors, and the holds that have not ended at log time `now`. Producers never wait for a
    /// copy, so holds count only while a quarter of the size limit is free.
    fn readers(&self, now: u64) -> impl Iterator<Item = (u64, HolderKind, &[u8])> {
        let cursors = self.cursors.iter().filter(|(name, _)| *name != MARK);
        let is_filling_up = self.options.bytes.is_some_and(|limit| self.bytes > limit - limit / 4);
        let holds = self.queue.holds.iter().filter(move |it| it.1.until > now && !is_filling_up);
        cursors
            .map(|(name, offset)| (*offset, HolderKind::Cursor, &name[..]))
            .chain(holds.map(|(name, hold)| (hold.offset, HolderKind::Copy, &name[..])))
            .chain(self.has_unclaimed().then_some((self.first, HolderKind::Cursor, UNCLAIMED)))
    }
}
