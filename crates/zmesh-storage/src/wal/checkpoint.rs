//! The checkpoint: a copy of the [table](super::entry_table) as it was when a recent segment was created.
//!
//! With it, a start opens only that segment and the later ones, however many there are before.
//!
//! ```text
//! file    "zmeshtbl" | version u32 | sequence u32 | table | crc u32
//! ```
//!
//! Like an [index file](super::index), it is derived data that is never synced. Its checksum starts
//! from the seed of its segment, and the table must end with the entry in that segment's header.
//!
//! Pure, except that it reads and writes the disk.

use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut};

use super::disk::{Disk, OpenMode};
use super::entry_table::EntryTable;
use super::index;
use super::metadata::SlotContents;
use super::segment::{Segment, SegmentName};

/// The number of segments between two checkpoints.
pub(super) const INTERVAL: u32 = 16;

const FILE: &str = "checkpoint";
const MAGIC: [u8; 8] = *b"zmeshtbl";
const VERSION: u32 = 1;
/// A larger file is not read. This is enough for millions of segments and terms.
const BYTES_MAX: usize = 64 << 20;

/// The state of a replay before the segment `sequence`.
#[derive(Debug)]
pub(super) struct Checkpoint {
    pub(super) sequence: u32,
    pub(super) table: EntryTable,
}

/// Stores `table`, which has the entries before the segment `next`. After a failure, the next start
/// takes longer.
pub(super) fn write(disk: &dyn Disk, next: &Segment, table: &EntryTable) {
    let mut bytes = MAGIC.to_vec();
    bytes.put_u32_le(VERSION);
    bytes.put_u32_le(next.name.sequence);
    table.encode(&mut bytes);
    bytes.put_u32_le(crc32c::crc32c_append(next.seed, &bytes));
    let path = next.path.with_file_name(FILE);
    let written = disk.open(&path, OpenMode::CreateEmpty).and_then(|file| file.write_at(&bytes, 0));
    if let Err(error) = written {
        tracing::debug!(file = %path.display(), %error, "cannot write the checkpoint");
    }
}

/// Reads the checkpoint of a directory with these sorted `files`. Returns `None` if it is missing,
/// damaged or stale, or if a segment that it would skip needs an index file.
pub(super) fn read(
    disk: &dyn Disk,
    dir: &Path,
    files: &[PathBuf],
    contents: &SlotContents,
) -> Option<Checkpoint> {
    let file = disk.open(&dir.join(FILE), OpenMode::Reading).ok()?;
    let length = usize::try_from(file.len().ok()?).ok().filter(|length| *length <= BYTES_MAX)?;
    let mut bytes = vec![0; length];
    file.read_at(&mut bytes, 0).ok()?;
    let (covered, crc) = bytes.split_last_chunk::<4>()?;
    let mut input = covered.strip_prefix(&MAGIC)?;
    let version = input.try_get_u32_le().ok()?;
    let sequence = input.try_get_u32_le().ok()?;
    let is_in_use = contents.first_sequence < sequence && sequence <= contents.tail.sequence;
    if version != VERSION || !is_in_use {
        return None;
    }
    let mut earlier: Option<&PathBuf> = None;
    let next = files.iter().find_map(|path| {
        // An index file sorts right before its segment.
        let before = earlier.replace(path);
        let found = SegmentName::is_segment(path).then(|| SegmentName::of(path))??.sequence;
        let is_indexed = || before.is_some_and(|before| *before == index::path_of(path));
        let is_skipped = found < contents.first_sequence || (found < sequence && is_indexed());
        (!is_skipped).then_some(path)
    })?;
    // A deleted segment may have reappeared next to the one that took its sequence number.
    let mut later = files[files.binary_search(next).ok()? + 1..].iter();
    if later
        .find(|path| SegmentName::is_segment(path))
        .is_some_and(|it| SegmentName::is_same_sequence(it, next))
    {
        return None;
    }
    let next = Segment::open(disk, next, &contents.identity).ok()?;
    if next.name.sequence != sequence
        || crc32c::crc32c_append(next.seed, covered) != u32::from_le_bytes(*crc)
    {
        return None;
    }
    let table = EntryTable::decode(input)?;
    let fits = table.last() == next.before && table.base().index <= contents.compaction.index;
    fits.then_some(Checkpoint { sequence, table })
}
