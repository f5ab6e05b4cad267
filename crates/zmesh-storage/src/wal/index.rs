//! The index file of a sealed segment: its [outline](super::outline) on disk.
//!
//! The file has the name of its segment, with the extension `idx`. Numbers are little endian.
//!
//! ```text
//! file    head | run... | crc u32 | block...
//! head    "zmeshidx" | version u32 | end u32 | end crc u32 | runs u32 | blocks u32
//!         | blocks crc u32 | last index u64 | last term u64
//! run     index u64 | term u64
//! block   index u64 | offset u32 | bytes u32
//! ```
//!
//! A start reads at most up to `crc`; the blocks are read with the first entry that needs them.
//!
//! The file is derived data, so it is never synced, and whatever is wrong with it only costs a scan
//! of its segment. Its checksums start from the segment's seed, which binds it to one segment of
//! one directory. `end crc` covers the segment's bytes on both sides of `end`, so the file is also
//! rejected if a build without index files has appended to the segment.
//!
//! Pure, except that it reads and writes the disk.

use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut};

use super::Point;
use super::disk::{Disk, DiskFile, OpenMode};
use super::outline::{Block, Outline, SegmentSummary};
use super::segment::{Segment, offset_of};

const EXTENSION: &str = "idx";
const MAGIC: [u8; 8] = *b"zmeshidx";
const VERSION: u32 = 1;
const HEAD_BYTES: usize = 48;
/// The size of a run, and of a block.
const ROW_BYTES: usize = 16;
const CRC_BYTES: usize = 4;
/// `end crc` covers this many bytes before the end of the records, and as many after it.
const END_BYTES: u32 = 32;

/// The location and checksum of the blocks in an index file.
#[derive(Clone, Copy, Debug)]
struct IndexBody {
    offset: usize,
    bytes: usize,
    crc: u32,
}

/// The path of a segment's index file.
pub(super) fn path_of(segment: &Path) -> PathBuf {
    segment.with_extension(EXTENSION)
}

/// Whether the file has the extension of an index file.
pub fn is_index(path: &Path) -> bool {
    path.extension() == Some(OsStr::new(EXTENSION))
}

/// Writes the index file of a segment. Returns false, and leaves no file, if that fails.
pub(super) fn write(disk: &dyn Disk, segment: &Segment, outline: &Outline) -> bool {
    let path = path_of(&segment.path);
    let written = encode(segment, outline)
        .and_then(|bytes| disk.open(&path, OpenMode::CreateEmpty)?.write_at(&bytes, 0));
    if let Err(error) = &written
        && error.kind() != ErrorKind::ReadOnlyFilesystem
    {
        tracing::warn!(file = %path.display(), %error, "cannot write an index file");
        remove(disk, &path);
    }
    written.is_ok()
}

/// Reads the summary of a segment; `None` if its index file is missing, damaged or stale.
pub(super) fn read_summary(disk: &dyn Disk, segment: &Segment) -> Option<SegmentSummary> {
    let file = disk.open(&path_of(&segment.path), OpenMode::Reading).ok()?;
    read_head(&*file, segment).map(|(summary, _)| summary)
}

/// Reads the outline of a segment; `None` if its index file is missing, damaged or stale.
pub(super) fn read(disk: &dyn Disk, segment: &Segment) -> Option<Outline> {
    let file = disk.open(&path_of(&segment.path), OpenMode::Reading).ok()?;
    let (summary, body) = read_head(&*file, segment)?;
    Some(Outline { summary, blocks: read_blocks(&*file, segment, body)? })
}

/// Deletes a file of derived data. If that fails, the next start deletes or rejects it.
pub(super) fn remove(disk: &dyn Disk, path: &Path) {
    if let Err(error) = disk.remove(path) {
        tracing::debug!(file = %path.display(), %error, "cannot delete a file");
    }
}

fn read_head(file: &dyn DiskFile, segment: &Segment) -> Option<(SegmentSummary, IndexBody)> {
    let mut bytes = vec![0; HEAD_BYTES];
    file.read_at(&mut bytes, 0).ok()?;
    let mut head = bytes.strip_prefix(&MAGIC)?;
    let [version, end, sum, runs, blocks, crc] = [(); 6].map(|()| head.get_u32_le());
    let last = Point { index: head.get_u64_le(), term: head.get_u64_le() };
    let rows = |count: u32| offset_of(count).checked_mul(ROW_BYTES);
    let offset = rows(runs)?.checked_add(HEAD_BYTES + CRC_BYTES)?;
    let body = IndexBody { offset, bytes: rows(blocks)?, crc };
    if version != VERSION || file.len().ok()? != offset.checked_add(body.bytes)? as u64 {
        return None;
    }
    bytes.resize(offset, 0);
    file.read_at(&mut bytes[HEAD_BYTES..], HEAD_BYTES as u64).ok()?;
    let (covered, mut stored) = bytes.split_at(offset - CRC_BYTES);
    if crc32c::crc32c_append(segment.seed, covered) != stored.get_u32_le() {
        return None;
    }
    let run = |mut row: &[u8]| Point { index: row.get_u64_le(), term: row.get_u64_le() };
    let runs = covered[HEAD_BYTES..].chunks_exact(ROW_BYTES).map(run).collect();
    (end_crc(segment, end).ok()? == sum).then_some((SegmentSummary { runs, last, end }, body))
}

fn read_blocks(file: &dyn DiskFile, segment: &Segment, body: IndexBody) -> Option<Vec<Block>> {
    let mut bytes = vec![0; body.bytes];
    file.read_at(&mut bytes, body.offset as u64).ok()?;
    let block = |mut row: &[u8]| Block {
        index: row.get_u64_le(),
        offset: row.get_u32_le(),
        bytes: row.get_u32_le(),
    };
    let is_intact = crc32c::crc32c_append(segment.seed, &bytes) == body.crc;
    is_intact.then(|| bytes.chunks_exact(ROW_BYTES).map(block).collect())
}

fn encode(segment: &Segment, outline: &Outline) -> io::Result<Vec<u8>> {
    let Outline { summary: SegmentSummary { runs, last, end }, blocks } = outline;
    let mut rows = Vec::with_capacity(blocks.len() * ROW_BYTES);
    for block in blocks {
        rows.put_u64_le(block.index);
        rows.put_u32_le(block.offset);
        rows.put_u32_le(block.bytes);
    }
    let crc = crc32c::crc32c_append(segment.seed, &rows);
    let count = |rows: usize| u32::try_from(rows).expect("a segment has less than 4 GiB");
    let mut bytes = MAGIC.to_vec();
    let sum = end_crc(segment, *end)?;
    for number in [VERSION, *end, sum, count(runs.len()), count(blocks.len()), crc] {
        bytes.put_u32_le(number);
    }
    for point in [last].into_iter().chain(runs) {
        bytes.put_u64_le(point.index);
        bytes.put_u64_le(point.term);
    }
    bytes.put_u32_le(crc32c::crc32c_append(segment.seed, &bytes));
    bytes.extend_from_slice(&rows);
    Ok(bytes)
}

/// The checksum of the segment's bytes around the offset `end`.
fn end_crc(segment: &Segment, end: u32) -> io::Result<u32> {
    let from = end.saturating_sub(END_BYTES);
    let to = end.saturating_add(END_BYTES).min(segment.allocated);
    let mut bytes = vec![0; offset_of(to.saturating_sub(from))];
    segment.file.read_at(&mut bytes, u64::from(from))?;
    Ok(crc32c::crc32c(&bytes))
}
