//! One WAL file: a header record, entry records, then zeros.
//!
//! Files are named `<sequence>-<first index>.wal`. Segments are ordered by sequence number, not by
//! index. Entries are replaced by appending, so a later segment may start at an index that an
//! earlier one already reached. A gap in the sequence means a lost file.
//!
//! The header identifies the segment and its directory and records the last entry before it, so
//! truncation of a sealed segment is detected. Its position and layout are the same in every format
//! version. A file is created at its full size and synced, with its directory, before use; a
//! shorter file was truncated externally.

use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::disk::{Disk, DiskFile, OpenMode};
use super::error::{WalError, is_full};
use super::record::{self, HEADER_BYTES, RecordContent, WalRecord};
use super::zeros;
use super::{Identity, Point};

/// The segment format version.
const SEGMENT_VERSION: u32 = 1;
const MAGIC: [u8; 8] = *b"zmeshwal";
const PAYLOAD_BYTES: usize = 48;
/// glibc always returns freed blocks of at least `RETURNED_TO_OS_BYTES` to the OS. It may retain
/// smaller blocks of at least `RETAINED_BYTES_MIN`.
const RETURNED_TO_OS_BYTES: usize = 33 << 20;
const RETAINED_BYTES_MIN: usize = 128 << 10;

/// Zeros written ahead of the last record. Syncing a block that was allocated but never written
/// requires a file system journal commit, which takes as long as the sync itself and is serialized
/// across files. Syncing an already written block avoids both costs.
static ZEROS: [u8; 128 << 10] = [0; 128 << 10];
/// The largest write that is followed by a zero fill. For a larger write, the cost of the journal
/// commit is amortized.
const ZERO_FILL_WRITE_BYTES_MAX: usize = ZEROS.len() / 4;

/// Offset of the first entry in a segment.
pub(super) const START: u32 = 80;
const _: () = assert!(record::encoded_bytes(PAYLOAD_BYTES) == START as usize);

/// Converts an offset or size within a segment for use as a slice index.
pub(super) fn offset_of(bytes: u32) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Converts an offset or size within a segment to 32 bits.
pub(super) fn to_u32(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("a segment has less than 4 GiB")
}

/// Returns the file name in a segment's header, if it is readable and the file has another.
pub fn original_segment_name(disk: &dyn Disk, path: &Path) -> Option<String> {
    let mut bytes = [0; START as usize];
    disk.open(path, OpenMode::Reading).ok()?.read_at(&mut bytes, 0).ok()?;
    let name = Header::parse(&bytes, path).ok()?.name;
    (SegmentName::of(path) != Some(name)).then(|| name.file())
}

/// A parsed segment file name.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct SegmentName {
    pub(super) sequence: u32,
    pub(super) first_index: u64,
}

impl SegmentName {
    /// Whether the file has the segment extension.
    pub(super) fn is_segment(path: &Path) -> bool {
        path.extension() == Some(OsStr::new("wal"))
    }

    /// Whether the file name has the sequence number that follows `sequence`.
    pub(super) fn is_next(path: &Path, sequence: u32) -> bool {
        Self::of(path).is_some_and(|name| name.sequence.checked_sub(1) == Some(sequence))
    }

    /// Whether both file names have the same sequence number.
    pub(super) fn is_same_sequence(a: &Path, b: &Path) -> bool {
        matches!((Self::of(a), Self::of(b)), (Some(a), Some(b)) if a.sequence == b.sequence)
    }

    /// Parses the name of a segment file.
    pub(super) fn of(path: &Path) -> Option<Self> {
        let (sequence, first) = path.file_stem()?.to_str()?.split_once('-')?;
        let name = Self { sequence: sequence.parse().ok()?, first_index: first.parse().ok()? };
        // Accept only the canonical spelling: `+1-2.wal` also parses.
        (path.file_name()? == OsStr::new(&name.file())).then_some(name)
    }

    fn file(self) -> String {
        format!("{:010}-{:020}.wal", self.sequence, self.first_index)
    }
}

/// The name of a segment whose first index is not known.
pub(super) fn pattern(dir: &Path, sequence: u32) -> PathBuf {
    dir.join(format!("{sequence:010}-*.wal"))
}

/// A segment that is in use. Its file is closed, because a WAL may have thousands.
#[derive(Debug)]
pub(super) struct ListedSegment {
    pub(super) path: PathBuf,
    pub(super) sequence: u32,
}

/// An open segment.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) path: PathBuf,
    pub(super) name: SegmentName,
    /// The last entry of the log at the time the segment was created.
    pub(super) before: Point,
    /// The initial value of its records' checksums.
    pub(super) seed: u32,
    /// Bytes that may be written without allocating space.
    pub(super) allocated: u32,
    /// The offset up to which blocks are known to have been written.
    written: u64,
}

impl Segment {
    /// Creates a segment of `bytes` bytes that continues the log after `before`, durably.
    ///
    /// # Errors
    ///
    /// After [`WalError::NoSpace`] no file is left behind. After other errors the file may exist,
    /// but is ignored because the metadata does not reference it.
    pub(super) fn create(
        disk: &dyn Disk,
        dir: &Path,
        identity: &Identity,
        sequence: u32,
        before: Point,
        bytes: u32,
    ) -> Result<Self, WalError> {
        let name = SegmentName { sequence, first_index: before.index + 1 };
        let path = dir.join(name.file());
        let create = || {
            let file = disk.open(&path, OpenMode::CreateEmpty)?;
            file.allocate(u64::from(bytes))?;
            file.write_at(&encode_header(identity, name, before, bytes), 0)?;
            file.sync_data()?;
            disk.sync_dir(dir)?;
            Ok(file)
        };
        let file = create().map_err(|error| {
            if is_full(&error) {
                // The next attempt may choose another first index, and thus another name.
                let no_space = WalError::NoSpace { bytes: u64::from(bytes) };
                return match disk.remove(&path) {
                    Err(error) if error.kind() != ErrorKind::NotFound => {
                        WalError::io("delete", &path)(error)
                    }
                    _ => no_space,
                };
            }
            WalError::io("create", &path)(error)
        })?;
        let seed = seed(identity, name);
        let file = Arc::from(file);
        Ok(Self { file, path, name, before, seed, allocated: bytes, written: 0 })
    }

    /// Opens a segment and validates its header.
    pub(super) fn open(
        disk: &dyn Disk,
        path: &Path,
        identity: &Identity,
    ) -> Result<Self, WalError> {
        let io = |operation| WalError::io(operation, path);
        let file: Arc<dyn DiskFile> =
            disk.open(path, OpenMode::Existing).map_err(io("open"))?.into();
        let length = file.len().map_err(io("read"))?;
        let mut bytes = [0; START as usize];
        let present = usize::try_from(length).unwrap_or(usize::MAX).min(bytes.len());
        file.read_at(&mut bytes[..present], 0).map_err(io("read"))?;
        let header = Header::parse(&bytes, path)?;
        header.check(path, identity)?;
        if length < u64::from(header.allocated) || length > u64::from(u32::MAX) {
            let reason = format!("the file has {length} of {} bytes", header.allocated);
            return Err(WalError::Corrupt { file: path.to_path_buf(), offset: length, reason });
        }
        let allocated = header.allocated;
        let name = header.name;
        let before = header.before;
        let seed = seed(identity, name);
        Ok(Self { file, path: path.to_path_buf(), name, before, seed, allocated, written: 0 })
    }

    /// Writes encoded records at `offset`. Each call must continue where the previous one ended.
    ///
    /// # Errors
    ///
    /// [`WalError::NoSpace`]: the records may be partly written, and must be [erased](Self::cut) before anything else is written.
    pub(super) fn write(&mut self, records: &[u8], offset: u32) -> Result<(), WalError> {
        let failed = WalError::write(&self.path, records.len());
        self.file.write_at(records, u64::from(offset)).map_err(&failed)?;
        let end = u64::from(offset) + records.len() as u64;
        if end > self.written && records.len() <= ZERO_FILL_WRITE_BYTES_MAX {
            let remaining = usize::try_from(u64::from(self.allocated) - end).unwrap_or(usize::MAX);
            let zeros = &ZEROS[..remaining.min(ZEROS.len())];
            match self.file.write_at(zeros, end) {
                Ok(()) => self.written = end + zeros.len() as u64,
                // The records were written. The next write will detect whether the disk is full.
                Err(error) if is_full(&error) => {}
                Err(error) => return Err(failed(error)),
            }
        }
        Ok(())
    }

    /// Durably zeroes the remains of an interrupted write, so that the next record is written over
    /// zeros as in a new segment.
    pub(super) fn cut(&self, start: u32, end: u32) -> Result<(), WalError> {
        // Zero the header last: it marks the record as torn, and this operation may be interrupted
        // too.
        let mut torn = vec![0; usize::try_from(end - start).unwrap_or(usize::MAX)];
        let start = u64::from(start);
        let end = u64::from(end);
        let header_end = end.min(start + HEADER_BYTES as u64);
        self.file.read_at(&mut torn, start).map_err(WalError::io("read", &self.path))?;
        let cut = self.zero(header_end, end).and_then(|()| self.zero(start, header_end));
        if cut.is_err() {
            // Restore the torn bytes. Zeros that exist only in the page cache would hide the data
            // still on disk: the next start would not erase it, and it would reappear after a
            // machine crash.
            match self.file.write_at(&torn, start) {
                Err(error) if !is_full(&error) => {
                    tracing::error!(file = %self.path.display(), %error, "cannot undo a failed truncation");
                }
                _ => {}
            }
        }
        cut
    }

    /// Overwrites a range with zeros, durably.
    fn zero(&self, start: u64, end: u64) -> Result<(), WalError> {
        let mut offset = start;
        while offset < end {
            let rest = usize::try_from(end - offset).unwrap_or(usize::MAX);
            let chunk = &ZEROS[..rest.min(ZEROS.len())];
            let failed = WalError::write(&self.path, chunk.len());
            self.file.write_at(chunk, offset).map_err(failed)?;
            offset += chunk.len() as u64;
        }
        self.file.sync_data().map_err(WalError::io("sync", &self.path))
    }

    /// All bytes of the segment.
    pub(super) fn read(&self) -> Result<Vec<u8>, WalError> {
        let length = usize::try_from(self.allocated).unwrap_or(usize::MAX);
        // Round the allocation up to a size that glibc returns to the OS. A retained block would
        // cost one segment's worth of memory for each Raft group of the log service.
        let capacity =
            if length < RETAINED_BYTES_MIN { length } else { length.max(RETURNED_TO_OS_BYTES) };
        let mut bytes = Vec::with_capacity(capacity);
        zeros::resize(&mut bytes, length);
        self.file.read_at(&mut bytes, 0).map_err(WalError::io("read", &self.path))?;
        Ok(bytes)
    }

    /// Builds the error for corruption at `offset`.
    pub(super) fn corrupt(&self, offset: usize, reason: impl ToString) -> WalError {
        let file = self.path.clone();
        let offset = offset as u64;
        WalError::Corrupt { file, offset, reason: reason.to_string() }
    }
}

/// The decoded header record of a segment.
#[derive(Debug)]
struct Header {
    cluster: [u8; 16],
    raft_id: u64,
    name: SegmentName,
    before: Point,
    allocated: u32,
}

impl Header {
    fn parse(bytes: &[u8], path: &Path) -> Result<Self, WalError> {
        let corrupt = |reason: &str| WalError::Corrupt {
            file: path.to_path_buf(),
            offset: 0,
            reason: reason.to_owned(),
        };
        let (found, _) =
            record::parse(bytes, 0).map_err(|_| corrupt("the segment header is damaged"))?;
        let payload = match <&[u8; PAYLOAD_BYTES]>::try_from(found.payload) {
            Ok(payload) if found.content == RecordContent::Header && payload[..8] == MAGIC => {
                payload
            }
            _ => return Err(corrupt("the file does not begin with a segment header")),
        };
        let [version, sequence, allocated] = [8, 12, 40].map(|at| {
            u32::from_le_bytes(payload[at..at + 4].try_into().expect("a slice of four bytes"))
        });
        if version > SEGMENT_VERSION {
            let found = version;
            let supported = SEGMENT_VERSION;
            return Err(WalError::NewerFormat { file: path.to_path_buf(), found, supported });
        }
        let before = found.index.checked_sub(1).map(|index| Point { index, term: found.term });
        Ok(Self {
            cluster: payload[16..32].try_into().expect("a slice of sixteen bytes"),
            raft_id: u64::from_le_bytes(
                payload[32..40].try_into().expect("a slice of eight bytes"),
            ),
            name: SegmentName { sequence, first_index: found.index },
            before: before.ok_or_else(|| corrupt("the segment begins at index 0"))?,
            allocated: (allocated >= START)
                .then_some(allocated)
                .ok_or_else(|| corrupt("the segment is smaller than its header"))?,
        })
    }

    /// Checks that the header matches the directory's identity and the file name.
    fn check(&self, path: &Path, identity: &Identity) -> Result<(), WalError> {
        if self.cluster != *identity.cluster.as_bytes() || self.raft_id != identity.raft_id {
            let cluster = uuid::Uuid::from_bytes(self.cluster);
            return Err(WalError::Foreign {
                file: path.to_path_buf(),
                found: format!("replica {:x} of cluster {cluster}", self.raft_id),
                expected: identity.to_string(),
            });
        }
        if SegmentName::of(path) != Some(self.name) {
            let found = self.name.file();
            return Err(WalError::MisnamedSegment { file: path.to_path_buf(), found });
        }
        Ok(())
    }
}

fn encode_header(identity: &Identity, name: SegmentName, before: Point, allocated: u32) -> Vec<u8> {
    let mut payload = Vec::with_capacity(PAYLOAD_BYTES);
    payload.extend_from_slice(&MAGIC);
    payload.extend_from_slice(&SEGMENT_VERSION.to_le_bytes());
    payload.extend_from_slice(&name.sequence.to_le_bytes());
    payload.extend_from_slice(identity.cluster.as_bytes());
    payload.extend_from_slice(&identity.raft_id.to_le_bytes());
    payload.extend_from_slice(&allocated.to_le_bytes());
    payload.resize(PAYLOAD_BYTES, 0);
    let term = before.term;
    let index = name.first_index;
    let record =
        WalRecord { content: RecordContent::Header, synced: 0, term, index, payload: &payload };
    let mut bytes = Vec::with_capacity(HEADER_BYTES + PAYLOAD_BYTES);
    record.encode(0, &mut bytes);
    bytes
}

/// The checksum seed: unique to each segment and directory, barring 32-bit collisions.
fn seed(identity: &Identity, name: SegmentName) -> u32 {
    let crc = crc32c::crc32c(identity.cluster.as_bytes());
    let crc = crc32c::crc32c_append(crc, &identity.raft_id.to_le_bytes());
    let crc = crc32c::crc32c_append(crc, &name.sequence.to_le_bytes());
    crc32c::crc32c_append(crc, &name.first_index.to_le_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only the canonical spelling is accepted; otherwise one segment could have two names.
    #[test]
    fn name_has_one_spelling() {
        let name = SegmentName { sequence: 3, first_index: 41 };
        assert_eq!(name.file(), "0000000003-00000000000000000041.wal");
        assert_eq!(SegmentName::of(Path::new(&name.file())), Some(name));
        for other in ["3-41.wal", "0000000003-00000000000000000041.wal.wal", "x.wal", "1.wal"] {
            assert_eq!(SegmentName::of(Path::new(other)), None, "{other}");
        }
        let plus = "+000000003-00000000000000000041.wal";
        assert_eq!(SegmentName::of(Path::new(plus)), None);
    }
}
