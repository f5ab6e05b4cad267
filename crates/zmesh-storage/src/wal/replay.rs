//! Rebuilds the table of a WAL from its segments, and locates the end of the log.
//!
//! The active segment is always read. A sealed segment is read only if it has no valid index file,
//! which is then written; otherwise the summary in that file stands for its records. The segments
//! before a [checkpoint] are not even opened.
//!
//! Pure, except that it reads the disk and writes index files.

use super::Point;
use super::checkpoint::{self, Checkpoint};
use super::chunks::Chunks;
use super::disk::Disk;
use super::entry_table::EntryTable;
use super::error::WalError;
use super::index;
use super::metadata::SlotContents;
use super::outline::{Outline, SegmentSummary};
use super::record::{DamageCause, RecordContent, Step, WalRecord, Walk, classify, encoded_bytes};
use super::sealed::Sealed;
use super::segment::{ListedSegment, START, Segment, offset_of, to_u32};

/// Progress is reported whenever this many more bytes of sealed segments have been read.
const PROGRESS_BYTES: u64 = 1 << 30;

/// The result of replaying the WAL's records.
#[derive(Debug)]
pub(super) struct Replay {
    pub(super) table: EntryTable,
    /// The outline of the last segment that was read.
    pub(super) outline: Outline,
    /// End of the records in the last segment.
    pub(super) offset: u32,
    /// Size of the torn tail after `offset`.
    pub(super) torn: u32,
}

/// The derived data that a replay relies on.
#[derive(Debug)]
pub(super) enum ReplayBasis {
    /// The checkpoint, and the index files after it.
    Checkpoint(Checkpoint),
    Indexes,
    /// Every record is read.
    Nothing,
}

/// The result of a replay, and the segments that it has read.
pub(super) struct Replayed {
    pub(super) replay: Replay,
    pub(super) sealed: Sealed,
    pub(super) active: Segment,
}

/// Replays all segments.
pub(super) fn replay(
    disk: &dyn Disk,
    segments: &[ListedSegment],
    contents: &SlotContents,
    trust: ReplayBasis,
) -> Result<Replayed, WalError> {
    let count = segments.partition_point(|listed| listed.sequence < trust.first_opened());
    let (skipped, segments) = segments.split_at(count);
    let mut sealed = Sealed::default();
    skipped.iter().for_each(|listed| sealed.push_indexed(listed));
    let (oldest, later) = segments.split_first().expect("a segment was found or created");
    let mut segment = Segment::open(disk, &oldest.path, &contents.identity)?;
    let mut replay = Replay::after(segment.before);
    let uses_indexes = !matches!(trust, ReplayBasis::Nothing);
    if let ReplayBasis::Checkpoint(checkpoint) = trust {
        replay.table = checkpoint.table;
    }
    let mut read_bytes = 0;
    let mut report_at = 0;
    for (done, (listed, next)) in segments.iter().zip(later).enumerate() {
        let next = Segment::open(disk, &next.path, &contents.identity)?;
        let summary = uses_indexes.then(|| index::read_summary(disk, &segment)).flatten();
        if let Some(summary) = summary.filter(|summary| summary.last == next.before) {
            replay.summary(&segment, &summary)?;
            sealed.push_indexed(listed);
        } else {
            if read_bytes >= report_at {
                let file = segment.path.display();
                let total = later.len();
                tracing::info!(%file, done, total, "indexing WAL segments");
                report_at = read_bytes + PROGRESS_BYTES;
            }
            read_bytes += u64::from(segment.allocated);
            replay.segment(&segment, contents)?;
            replay.check_sealed(&segment, &next)?;
            let outline = std::mem::replace(&mut replay.outline, Outline::after(next.before));
            sealed.seal(disk, segment, outline);
        }
        segment = next;
    }
    if later.len() >= checkpoint::INTERVAL as usize {
        checkpoint::write(disk, &segment, &replay.table);
    }
    replay.segment(&segment, contents)?;
    replay.check_end(&segment, contents)?;
    replay.table.compact(contents.compaction);
    Ok(Replayed { replay, sealed, active: segment })
}

impl ReplayBasis {
    /// The segments below this sequence number are not opened.
    pub(super) const fn first_opened(&self) -> u32 {
        match self {
            Self::Checkpoint(checkpoint) => checkpoint.sequence,
            Self::Indexes | Self::Nothing => 0,
        }
    }
}

impl Replay {
    /// An empty replay whose first record will follow `point`.
    pub(super) fn after(point: Point) -> Self {
        Self {
            table: EntryTable::new(point),
            outline: Outline::after(point),
            offset: START,
            torn: 0,
        }
    }

    /// Reads the records of the next segment.
    pub(super) fn segment(
        &mut self,
        segment: &Segment,
        contents: &SlotContents,
    ) -> Result<(), WalError> {
        self.outline = Outline::after(segment.before);
        let mut chunks = Chunks::new(segment, offset_of(START));
        while let Some((offset, record)) = chunks.record()? {
            self.record(segment, offset, &record)?;
        }
        self.offset = to_u32(chunks.offset());
        if chunks.ends_in_zeros()? { Ok(()) } else { self.classify_end(segment, contents) }
    }

    /// Determines why non-zero bytes follow the last valid record. This reads the whole segment
    /// into memory, but is rare.
    fn classify_end(&mut self, segment: &Segment, contents: &SlotContents) -> Result<(), WalError> {
        let bytes = segment.read()?;
        let Step::Damaged { offset, damage } =
            Walk::new(&bytes, segment.seed, offset_of(self.offset)).step()
        else {
            return Err(
                segment.corrupt(offset_of(self.offset), "two reads returned different data")
            );
        };
        let synced =
            segment.name.sequence < contents.tail.sequence || self.offset < contents.tail.offset;
        let corrupt = synced || classify(&bytes, segment.seed, offset) == DamageCause::Corrupt;
        if corrupt && !cut_any_damage::is_planted() {
            return Err(segment.corrupt(offset, damage));
        }
        let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
        self.torn = to_u32(used - offset);
        Ok(())
    }

    /// Adds the entries of the next segment without reading it.
    fn summary(&mut self, segment: &Segment, summary: &SegmentSummary) -> Result<(), WalError> {
        for (place, run) in summary.runs.iter().enumerate() {
            self.put(segment, offset_of(START), *run)?;
            let next = summary.runs.get(place + 1);
            self.table.extend_to(next.map_or(summary.last.index, |next| next.index - 1));
        }
        Ok(())
    }

    /// Adds one record to the table and the outline.
    fn record(
        &mut self,
        segment: &Segment,
        offset: usize,
        record: &WalRecord<'_>,
    ) -> Result<(), WalError> {
        if record.content == RecordContent::Header || record.index == 0 {
            return Err(segment.corrupt(offset, "unexpected record"));
        }
        let at = Point { index: record.index, term: record.term };
        self.put(segment, offset, at)?;
        self.outline.put(at, to_u32(encoded_bytes(record.payload.len())));
        Ok(())
    }

    /// Adds an entry to the table, if it can follow the one before it.
    fn put(&mut self, segment: &Segment, offset: usize, at: Point) -> Result<(), WalError> {
        if at.index <= self.table.base().index {
            // This entry replaced entries in segments that have since been deleted, so restart the
            // table here. The term of the preceding entry is unknown, but not needed: that entry is
            // compacted.
            self.table = EntryTable::new(Point { index: at.index - 1, term: 0 });
        }
        if self.table.term(at.index - 1).is_none_or(|term| term > at.term) {
            let last = self.table.last();
            let reason = format!(
                "entry {} of term {} follows entry {} of term {}",
                at.index, at.term, last.index, last.term
            );
            return Err(segment.corrupt(offset, reason));
        }
        self.table.put(at, segment.name.sequence);
        Ok(())
    }

    /// Checks that `sealed` ends with the entry recorded in the header of `next`.
    pub(super) fn check_sealed(&self, sealed: &Segment, next: &Segment) -> Result<(), WalError> {
        let Point { index, term } = next.before;
        if self.table.last() == next.before {
            return Ok(());
        }
        let reason =
            format!("the segment should end with entry {index} of term {term}, but does not");
        Err(sealed.corrupt(offset_of(self.offset), reason))
    }

    /// Checks that the log contains everything the metadata records as durable.
    pub(super) fn check_end(
        &self,
        active: &Segment,
        contents: &SlotContents,
    ) -> Result<(), WalError> {
        if cut_any_damage::is_planted() {
            return Ok(());
        }
        let offset = offset_of(self.offset);
        if self.offset < contents.tail.offset {
            let reason = format!("the log was synced up to byte {}", contents.tail.offset);
            return Err(active.corrupt(offset, reason));
        }
        let last = self.table.last().index;
        let commit = contents.hard_state.commit;
        if last < commit {
            let reason = format!("the log ends with entry {last}, but {commit} is committed");
            return Err(active.corrupt(offset, reason));
        }
        let Point { index, term } = contents.compaction;
        // The base has term 0 (unknown) if `put` restarted the table.
        let unknown = self.table.base() == Point { index, term: 0 };
        if self.table.term(index) == Some(term) || unknown {
            return Ok(());
        }
        let reason = format!("the log does not continue after entry {index} of term {term}");
        Err(active.corrupt(offset, reason))
    }
}

zmesh_base::mutant! {
    /// Treats any corruption as a torn last write.
    mod cut_any_damage
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::cut_any_damage::breaks;
    use crate::id::NodeId;
    use crate::wal::{Entry, EntryKind, HardState, Identity, MemoryDisk, Options, Wal};

    /// With one synced bit flipped, the WAL opens with all entries or not at all.
    fn damage_is_never_truncated(seed: u64) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let disk = MemoryDisk::new();
        let dir = Path::new("/data");
        let options =
            Options { segment_bytes: 1 << 13, reserve_bytes: 0, window_bytes_max: 1 << 10 };
        let node = NodeId::new("a").unwrap();
        let identity = Identity { cluster: uuid::Uuid::from_u128(1), node, raft_id: 1 };
        let open = || Wal::open(Arc::new(disk.clone()), dir, options, identity.clone());
        let entry =
            |index| Entry { term: 1, index, kind: EntryKind::Normal, data: vec![b'x'; 50].into() };
        let (mut wal, _) = open().unwrap();
        wal.append(&(1..=9).map(entry).collect::<Vec<_>>()).unwrap();
        wal.sync().unwrap();
        wal.store_hard_state(HardState { term: 1, vote: 1, commit: 9 }).unwrap();
        let file = wal.active.path.clone();
        drop(wal);
        disk.flip_bit(&file, rng.usize(..9 * 88 * 8));
        if let Ok((_, recovered)) = open() {
            assert_eq!(recovered.last_index, 9, "committed entries were truncated");
        }
    }

    #[test]
    fn mid_log_damage_is_never_treated_as_a_torn_tail() {
        (0..200).for_each(damage_is_never_truncated);
        let caught = (0..20).any(|seed| breaks(|| damage_is_never_truncated(seed)));
        assert!(caught, "the mutant that truncates any damage was not caught");
    }
}
