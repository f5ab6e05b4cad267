//! The subject index of a topic: one row for each record that exists.
//!
//! Applying a command cannot read the log, so all that decides a removal is here. A record without a
//! row is gone, although its bytes stay in the log until a trim or a compaction round reclaims them.
//!
//! With a limit of one record per subject:
//!
//! ```text
//! appended   a  b  c  b  a     rows: 2 c, 3 b, 4 a
//! offset     0  1  2  3  4     The topic starts at 2. Removing 3 would leave a gap.
//! ```
//!
//! Pure and deterministic, although most rows are in [pages]. Clones share their memory.
//! Times are wall times of the replicated clock.

mod block;
mod blocks;
mod column;
mod entry;
mod ids;
mod pages;
mod pieces;
mod rows;
mod search;
#[cfg(test)]
mod tests;

use crate::codec::{Value, Wire};
use crate::cow;
use crate::log::subjects::{SubjectFilter, SubjectOptions};
pub(crate) use block::{IndexRow, RowLifetime};
use bytes::Bytes;
pub(crate) use entry::StoredSubject;
pub(crate) use ids::IdHash;
use ids::RecentIds;
pub(crate) use pages::IndexPager;
pub(crate) use pieces::IndexPiece;
pub(crate) use rows::IndexRows;

/// The memory of an entry in one of the sets, besides its content.
const ENTRY_BYTES: u64 = 64;

#[derive(Clone, Debug, Default)]
pub(crate) struct SubjectIndex {
    pub(crate) head: IndexHead,
    pub(crate) rows: IndexRows,
    pub(crate) ids: RecentIds,
    /// The subjects whose last record has expired, until their marker is appended.
    pub(crate) expired: cow::SortedSet<StoredSubject>,
    /// The log index and the place of each refused record in an entry that stored others. A read needs
    /// them to number the records. They belong to this cluster, like `reclaim`. An adoption also
    /// leaves its log index here.
    pub(crate) refused: cow::SortedSet<(u64, u32)>,
    pub(crate) reclaim: Option<DelayedTrim>,
}

/// The part of an index whose size does not depend on the records.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub(crate) struct IndexHead {
    pub(crate) options: SubjectOptions,
    pub(crate) created: u64,
    pub(crate) last_time: u64,
    #[wire(with = Value)]
    pub(crate) last_id: Bytes,
    /// The records before this offset are exempt from the age limit.
    pub(crate) aged_from: u64,
    /// The records that are due until this time count as work.
    pub(crate) due_until: u64,
    /// Since when the expired subjects have waited without any marker.
    pub(crate) unmarked_since: u64,
    /// The bytes ever removed behind the first record, which only a compaction round reclaims.
    pub(crate) gap_bytes: u64,
    /// The number of records ever erased, from which a standby learns that it must erase too.
    pub(crate) erased: u64,
    /// Rises whenever the ports must read the topic's catalog entry again.
    pub(crate) revision: u64,
    /// Whether there was work, and the sum and number of the consumer groups' ids, at that revision.
    pub(crate) has_work: bool,
    pub(crate) group_ids: u64,
    pub(crate) group_count: u64,
    pub(crate) purges: Vec<PendingPurge>,
}

/// A removal that is too large for one command.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub(crate) struct PendingPurge {
    pub(crate) rule: PurgeRule,
    pub(crate) filter: SubjectFilter,
    pub(crate) offsets: std::ops::Range<u64>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub(crate) enum PurgeRule {
    #[wire(tag = 0)]
    All,
    /// The records that no consumer group needs.
    #[wire(tag = 1)]
    Unneeded,
    /// Those beyond the limit of their subject.
    #[wire(tag = 2)]
    Excess,
    /// All, because a rollup replaces them.
    #[wire(tag = 3)]
    Replaced,
}

/// Removed records stay readable for a while, because one that was just taken has yet to be read.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub(crate) struct DelayedTrim {
    pub(crate) before: u64,
    /// In log time.
    pub(crate) due: u64,
}

impl IndexHead {
    pub(crate) fn has_last_id(&self, id: &Bytes) -> bool {
        self.last_id == id || self.last_id == erased_id(id)
    }

    /// Notes that a record was erased. A hash of the last one's id stays, for the condition of the next.
    pub(crate) fn erase(&mut self, is_last: bool) {
        self.erased = self.erased.wrapping_add(1);
        if is_last && !self.last_id.is_empty() {
            self.last_id = erased_id(&self.last_id).into();
        }
    }
}

fn erased_id(id: &[u8]) -> String {
    let IdHash([high, low]) = IdHash::of(&String::from_utf8_lossy(id));
    format!("erased-{high:016x}{low:016x}")
}

impl SubjectIndex {
    /// An estimate, which replicas need not agree on.
    pub(crate) fn memory(&self) -> u64 {
        let entries = 2 * self.expired.len() + self.refused.len();
        let sets = self.rows.memory() + self.ids.memory() + entries as u64 * ENTRY_BYTES;
        sets + (size_of::<Self>() + self.head.size()) as u64
    }

    /// The time and offset of the records that are due.
    pub(crate) fn due(&self) -> impl Iterator<Item = (u64, u64)> {
        self.rows.dues.range(..=(self.head.due_until, u64::MAX)).copied()
    }
}

/// How the rows are packed depends on their history, so this compares what a snapshot has.
impl PartialEq for SubjectIndex {
    fn eq(&self, other: &Self) -> bool {
        self.snapshot().eq(other.snapshot())
    }
}

impl Eq for SubjectIndex {}

/// The whole milliseconds of a duration.
pub(crate) fn millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Copies a value whose bytes are slices of a frame, which they would keep in memory.
pub(crate) fn detached<T: Clone + Wire>(value: &T) -> T {
    T::from_bytes(value.to_bytes()).unwrap_or_else(|_| value.clone())
}
