//! WAL metadata: the owner's identity, Raft's persistent state, and where the log starts and ends.
//!
//! The file `meta` has two slots that are written alternately. Each has a generation and a
//! checksum; the valid slot with the higher generation wins. A torn write leaves one bad slot and
//! the valid slot of the previous generation. That write was never acknowledged, so the older slot
//! is correct. Corruption of the newer slot looks like a torn write. It is detected, and the WAL
//! rejected, only if the log continues in a segment that the older slot does not record.
//!
//! ```text
//!   0 magic      "zmeshmta"               72 commit      u64
//!   8 crc        u32 CRC32C from 12 on    80 compaction  index u64, term u64
//!  12 length     u32 of all               96 first       u32 first segment in use
//!  16 version    u32                     100 tail        segment u32, offset u32
//!  20 node bytes u32                     108 blob bytes  u32
//!  24 generation u64                     112 node id     64 bytes, padded with zeros
//!  32 cluster    16 bytes                176 blob
//!  48 raft id    u64
//!  56 term u64, vote u64
//! ```
//!
//! Invariant: everything before the tail was synced when the slot was written, so a log that ends
//! or is damaged before the tail has lost data.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use uuid::Uuid;

use super::disk::{Disk, DiskFile, OpenMode};
use super::error::{WalError, is_full};
use super::{HardState, Identity, Point, zeros};
use crate::id::{NODE_ID_BYTES_MAX, NodeId};

/// The newest directory format that this build reads. A new directory starts at version 1; a caller
/// that writes something earlier builds do not support [raises the
/// version](super::Wal::require_format).
pub const FORMAT_VERSION: u32 = 8;
const FORMAT_VERSION_MIN: u32 = 1;

/// Maximum size of the bootstrap blob.
pub(super) const BLOB_BYTES_MAX: usize = 65_536;

const MAGIC: [u8; 8] = *b"zmeshmta";
const FIXED_BYTES: usize = 112 + NODE_ID_BYTES_MAX;
/// The size of a slot. It is a multiple of 4 KiB, so that the slots never share a sector.
const SLOT_BYTES: usize = 69_632;
const _: () =
    assert!(FIXED_BYTES + BLOB_BYTES_MAX <= SLOT_BYTES && SLOT_BYTES.is_multiple_of(4_096));

/// A position in the WAL, ordered by write order.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct WalTail {
    /// Segment sequence number; zero before the first segment exists.
    pub(super) sequence: u32,
    /// Byte offset in the segment.
    pub(super) offset: u32,
}

/// The contents of a metadata slot.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct SlotContents {
    /// The format version that a build must support to use this directory.
    pub(super) version: u32,
    pub(super) identity: Identity,
    pub(super) hard_state: HardState,
    /// The last compacted entry.
    pub(super) compaction: Point,
    /// The first segment in use; older ones are leftovers.
    pub(super) first_sequence: u32,
    /// The synced end of the WAL when this slot was stored. A segment with a higher sequence number
    /// was never fully created.
    pub(super) tail: WalTail,
    pub(super) bootstrap: Bytes,
}

impl SlotContents {
    /// The metadata of a WAL that has no segment yet.
    pub(super) fn new(identity: Identity) -> Self {
        Self {
            version: FORMAT_VERSION_MIN,
            identity,
            hard_state: HardState::default(),
            compaction: Point::default(),
            first_sequence: 1,
            tail: WalTail::default(),
            bootstrap: Bytes::new(),
        }
    }

    /// Whether creation of the WAL completed, that is, its first segment was recorded.
    pub(super) const fn is_finished(&self) -> bool {
        self.tail.sequence > 0
    }
}

/// The open metadata file.
#[derive(Debug)]
pub(super) struct MetadataFile {
    file: Box<dyn DiskFile>,
    path: PathBuf,
    generation: u64,
    contents: SlotContents,
}

/// A decoded slot.
#[derive(Debug)]
enum MetadataSlot {
    Empty,
    Bad,
    Newer(u32),
    Valid(u64, SlotContents),
}

/// The state of a slot, without its contents.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum SlotState {
    Bad,
    Empty,
    Valid { generation: u64 },
}

impl SlotState {
    const fn of(slot: &MetadataSlot) -> Self {
        match slot {
            MetadataSlot::Bad | MetadataSlot::Newer(_) => Self::Bad,
            MetadataSlot::Empty => Self::Empty,
            MetadataSlot::Valid(generation, _) => Self::Valid { generation: *generation },
        }
    }
}

impl MetadataFile {
    /// Reads the metadata of `dir`; `None` if it is missing or its creation never completed. Writes
    /// nothing.
    pub(super) fn load(disk: &dyn Disk, dir: &Path) -> Result<Option<Self>, WalError> {
        let path = dir.join("meta");
        let file = match disk.open(&path, OpenMode::Existing) {
            Ok(file) => file,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(WalError::io("open", &path)(error)),
        };
        let (generation, contents) = match (read(&*file, &path, 0)?, read(&*file, &path, 1)?) {
            (MetadataSlot::Newer(found), _) | (_, MetadataSlot::Newer(found)) => {
                return Err(WalError::NewerFormat { file: path, found, supported: FORMAT_VERSION });
            }
            (MetadataSlot::Valid(a, contents_a), MetadataSlot::Valid(b, contents_b)) => {
                if a > b {
                    (a, contents_a)
                } else {
                    (b, contents_b)
                }
            }
            (MetadataSlot::Valid(1, contents), MetadataSlot::Empty) => (1, contents),
            (
                MetadataSlot::Valid(generation, contents),
                MetadataSlot::Bad | MetadataSlot::Empty,
            )
            | (
                MetadataSlot::Bad | MetadataSlot::Empty,
                MetadataSlot::Valid(generation, contents),
            ) => {
                tracing::warn!(file = %path.display(), generation, "one metadata slot is bad");
                (generation, contents)
            }
            // The second slot is first written when creation of the WAL completes.
            (MetadataSlot::Bad | MetadataSlot::Empty, MetadataSlot::Empty) => return Ok(None),
            (MetadataSlot::Bad | MetadataSlot::Empty, MetadataSlot::Bad) => {
                let reason = "both slots of the metadata are damaged".to_owned();
                return Err(WalError::Corrupt { file: path, offset: 0, reason });
            }
        };
        Ok(Some(Self { file, path, generation, contents }))
    }

    /// The byte offset of a slot.
    pub(super) fn slot_offset(slot: usize) -> u64 {
        slot_offset(slot as u64)
    }

    /// The state of both slots, for reports.
    pub(super) fn describe(disk: &dyn Disk, dir: &Path) -> Result<[SlotState; 2], WalError> {
        let path = dir.join("meta");
        let file = disk.open(&path, OpenMode::Existing).map_err(WalError::io("open", &path))?;
        Ok([SlotState::of(&read(&*file, &path, 0)?), SlotState::of(&read(&*file, &path, 1)?)])
    }

    /// Durably creates the metadata of a new WAL, replacing whatever an interrupted creation left.
    pub(super) fn create(
        disk: &dyn Disk,
        dir: &Path,
        identity: Identity,
    ) -> Result<Self, WalError> {
        let path = dir.join("meta");
        let bytes = 2 * SLOT_BYTES as u64;
        match disk.remove(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(WalError::io("delete", &path)(error));
            }
            _ => {}
        }
        let file = disk.open(&path, OpenMode::CreateNew).map_err(WalError::io("create", &path))?;
        file.allocate(bytes).map_err(|error| {
            if is_full(&error) {
                WalError::NoSpace { bytes }
            } else {
                WalError::io("allocate", &path)(error)
            }
        })?;
        let contents = SlotContents::new(identity);
        let mut metadata = Self { file, path, generation: 0, contents: contents.clone() };
        metadata.store(contents)?;
        disk.sync_dir(dir).map_err(WalError::io("sync", dir))?;
        Ok(metadata)
    }

    /// The most recently stored contents.
    pub(super) const fn contents(&self) -> &SlotContents {
        &self.contents
    }

    /// The path of the metadata file.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Makes the loaded metadata durable: after a killed process or a failed sync, it may exist
    /// only in the page cache. A sync alone is not enough, because the OS marks pages clean after a
    /// failed sync, so the slot is rewritten first.
    pub(super) fn make_durable(&self) -> Result<(), WalError> {
        self.write(self.generation, &self.contents)
    }

    /// Durably stores `contents` in the slot that does not hold the current generation. After an
    /// error it is unknown which slot the next process will use, so this process must stop. The
    /// exception is a full disk, after which the same contents may be stored again.
    pub(super) fn store(&mut self, contents: SlotContents) -> Result<(), WalError> {
        let generation = self.generation + 1;
        self.write(generation, &contents)?;
        self.generation = generation;
        self.contents = contents;
        Ok(())
    }

    fn write(&self, generation: u64, contents: &SlotContents) -> Result<(), WalError> {
        let bytes = encode(generation, contents);
        let offset = slot_offset(slot_of(generation));
        self.file.write_at(&bytes, offset).map_err(WalError::write(&self.path, bytes.len()))?;
        self.file.sync_data().map_err(WalError::io("sync", &self.path))
    }
}

/// Generation 1 is stored in slot 0.
const fn slot_of(generation: u64) -> u64 {
    (generation + 1) % 2
}

const fn slot_offset(slot: u64) -> u64 {
    slot * SLOT_BYTES as u64
}

/// Reads a slot. Bytes past the end of the file read as zeros.
fn read(file: &dyn DiskFile, path: &Path, slot: u64) -> Result<MetadataSlot, WalError> {
    let len = file.len().map_err(WalError::io("read", path))?;
    let available = len.saturating_sub(slot_offset(slot)).min(SLOT_BYTES as u64);
    let mut bytes = vec![0; SLOT_BYTES];
    let present = &mut bytes[..usize::try_from(available).expect("at most SLOT_BYTES")];
    file.read_at(present, slot_offset(slot)).map_err(WalError::io("read", path))?;
    Ok(decode(&bytes, slot))
}

fn encode(generation: u64, contents: &SlotContents) -> Vec<u8> {
    let node = contents.identity.node.as_str().as_bytes();
    let length = FIXED_BYTES + contents.bootstrap.len();
    let mut bytes = Vec::with_capacity(length);
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&[0; 4]);
    let to_u32 = |bytes: usize| u32::try_from(bytes).expect("lengths here are below 64 KiB + 176");
    for number in [to_u32(length), contents.version, to_u32(node.len())] {
        bytes.extend_from_slice(&number.to_le_bytes());
    }
    bytes.extend_from_slice(&generation.to_le_bytes());
    bytes.extend_from_slice(contents.identity.cluster.as_bytes());
    let HardState { term, vote, commit } = contents.hard_state;
    let Point { index, term: compaction_term } = contents.compaction;
    for number in [contents.identity.raft_id, term, vote, commit, index, compaction_term] {
        bytes.extend_from_slice(&number.to_le_bytes());
    }
    let WalTail { sequence, offset } = contents.tail;
    for number in [contents.first_sequence, sequence, offset, to_u32(contents.bootstrap.len())] {
        bytes.extend_from_slice(&number.to_le_bytes());
    }
    bytes.extend_from_slice(node);
    bytes.resize(FIXED_BYTES, 0);
    bytes.extend_from_slice(&contents.bootstrap);
    let crc = crc32c::crc32c(&bytes[12..]);
    bytes[8..12].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Decodes `bytes`, which must be a whole slot.
fn decode(bytes: &[u8], slot: u64) -> MetadataSlot {
    if zeros::is_zero(bytes) {
        return MetadataSlot::Empty;
    }
    let length = usize::try_from(u32_at(bytes, 12)).unwrap_or(usize::MAX);
    let Some(covered) = bytes.get(12..length) else {
        return MetadataSlot::Bad;
    };
    if bytes[..8] != MAGIC || crc32c::crc32c(covered) != u32_at(bytes, 8) || length < FIXED_BYTES {
        return MetadataSlot::Bad;
    }
    let version = u32_at(bytes, 16);
    if version > FORMAT_VERSION {
        return MetadataSlot::Newer(version);
    }
    let generation = u64_at(bytes, 24);
    match decode_contents(&bytes[..length]) {
        Some(contents) if generation > 0 && slot_of(generation) == slot => {
            MetadataSlot::Valid(generation, contents)
        }
        _ => MetadataSlot::Bad,
    }
}

/// Decodes a slot with a verified checksum. `bytes` is cut to the slot's length, at least
/// [`FIXED_BYTES`].
fn decode_contents(bytes: &[u8]) -> Option<SlotContents> {
    let node_bytes = usize::try_from(u32_at(bytes, 20)).ok()?;
    let node = bytes[112..FIXED_BYTES].get(..node_bytes)?;
    let node = NodeId::new(std::str::from_utf8(node).ok()?).ok()?;
    let cluster = Uuid::from_slice(&bytes[32..48]).ok()?;
    let blob = &bytes[FIXED_BYTES..];
    (usize::try_from(u32_at(bytes, 108)) == Ok(blob.len())).then_some(())?;
    Some(SlotContents {
        version: u32_at(bytes, 16),
        identity: Identity { cluster, node, raft_id: u64_at(bytes, 48) },
        hard_state: HardState {
            term: u64_at(bytes, 56),
            vote: u64_at(bytes, 64),
            commit: u64_at(bytes, 72),
        },
        compaction: Point { index: u64_at(bytes, 80), term: u64_at(bytes, 88) },
        first_sequence: u32_at(bytes, 96),
        tail: WalTail { sequence: u32_at(bytes, 100), offset: u32_at(bytes, 104) },
        bootstrap: Bytes::copy_from_slice(blob),
    })
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("a slice of four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("a slice of eight bytes"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn contents() -> SlotContents {
        SlotContents {
            version: FORMAT_VERSION,
            identity: Identity {
                cluster: Uuid::from_u128(7),
                node: NodeId::new("alpha").unwrap(),
                raft_id: 11,
            },
            hard_state: HardState { term: 3, vote: 11, commit: 40 },
            compaction: Point { index: 20, term: 2 },
            first_sequence: 4,
            tail: WalTail { sequence: 5, offset: 800 },
            bootstrap: Bytes::from_static(b"three members"),
        }
    }

    fn slot(generation: u64) -> Vec<u8> {
        let mut bytes = encode(generation, &contents());
        bytes.resize(SLOT_BYTES, 0);
        bytes
    }

    /// Metadata round-trips through its own slot and is rejected in the other slot.
    #[test]
    fn metadata_is_valid_only_in_its_own_slot() {
        let MetadataSlot::Valid(9, found) = decode(&slot(9), 0) else { panic!("not valid") };
        assert_eq!(found, contents());
        assert!(matches!(decode(&slot(9), 1), MetadataSlot::Bad), "a copy in the wrong slot");
    }

    /// Earlier builds reject any other version, so a directory they can read must keep version 1.
    #[test]
    fn version_is_the_first_until_more_is_required() {
        let version = |contents: &SlotContents| u32_at(&encode(1, contents), 16);
        assert_eq!(version(&SlotContents { version: FORMAT_VERSION_MIN, ..contents() }), 1);
        assert_eq!(version(&contents()), FORMAT_VERSION);
        let newer = encode(1, &SlotContents { version: FORMAT_VERSION + 1, ..contents() });
        let newer = [newer, vec![0; SLOT_BYTES]].concat();
        assert!(matches!(decode(&newer[..SLOT_BYTES], 0), MetadataSlot::Newer(_)));
    }

    /// Every single-bit error is detected.
    #[test]
    fn every_flipped_bit_makes_the_slot_bad() {
        let bytes = slot(2);
        for bit in 0..encode(2, &contents()).len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(decode(&damaged, 1), MetadataSlot::Bad), "bit {bit}");
        }
    }

    proptest! {
        /// Invalid contents with a valid checksum are rejected without a panic.
        #[test]
        fn any_bytes_are_decoded_without_panic(
            tail in proptest::collection::vec(any::<u8>(), 0..300),
            length in 0_u32..400,
        ) {
            let mut bytes = slot(1);
            bytes[12..16].copy_from_slice(&length.to_le_bytes());
            bytes[16..16 + tail.len()].copy_from_slice(&tail);
            if let Some(covered) = bytes.get(12..length as usize) {
                let crc = crc32c::crc32c(covered);
                bytes[8..12].copy_from_slice(&crc.to_le_bytes());
            }
            decode(&bytes, 0);
        }
    }
}
