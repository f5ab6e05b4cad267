//! Reads a segment sequentially through a small buffer.
//!
//! Pure, except that it reads the file.

use super::error::WalError;
use super::record::{self, HEADER_BYTES, WalRecord};
use super::segment::Segment;
use super::zeros;

/// Bytes per read: small enough to stay in the CPU cache.
const CHUNK_BYTES: usize = 256 * 1024;

/// A buffered record reader over one segment.
#[derive(Debug)]
pub(super) struct Chunks<'a> {
    segment: &'a Segment,
    /// File contents starting at `begin`: one chunk, unless a larger record required more.
    bytes: Vec<u8>,
    begin: usize,
    /// Position of the next record in `bytes`.
    at: usize,
    /// File size in bytes.
    end: usize,
}

impl<'a> Chunks<'a> {
    /// Starts reading at `offset` in the file.
    pub(super) fn new(segment: &'a Segment, offset: usize) -> Self {
        let end = usize::try_from(segment.allocated).unwrap_or(usize::MAX);
        Self { segment, bytes: Vec::new(), begin: offset, at: 0, end }
    }

    /// The file offset at which the next record is expected.
    pub(super) fn offset(&self) -> usize {
        self.begin + self.at
    }

    /// The next record and its offset; `None` if no valid record follows.
    pub(super) fn record(&mut self) -> Result<Option<(usize, WalRecord<'_>)>, WalError> {
        let offset = self.offset();
        let seed = self.segment.seed;
        self.fill(HEADER_BYTES)?;
        let rest = &self.bytes[self.at..];
        // Verifying a header costs as much as parsing a small record, so verify it here only if the
        // record extends past the buffer.
        if record::declared_bytes(rest) > rest.len()
            && let Some(padded_bytes) = record::padded_bytes(rest, seed)
        {
            self.fill(padded_bytes)?;
        }
        let at = self.at;
        let Ok((record, padded_bytes)) = record::parse(&self.bytes[at..], seed) else {
            return Ok(None);
        };
        self.at += padded_bytes;
        Ok(Some((offset, record)))
    }

    /// Whether the rest of the file is all zeros, that is, was never written.
    pub(super) fn ends_in_zeros(mut self) -> Result<bool, WalError> {
        loop {
            if !zeros::is_zero(&self.bytes[self.at..]) {
                return Ok(false);
            }
            self.begin += self.bytes.len();
            self.at = 0;
            self.bytes.clear();
            if self.begin >= self.end {
                return Ok(true);
            }
            self.fill(CHUNK_BYTES)?;
        }
    }

    /// Buffers `wanted` bytes from the current offset, or up to the end of the file.
    fn fill(&mut self, wanted: usize) -> Result<(), WalError> {
        let present = self.bytes.len() - self.at;
        let wanted = wanted.min(self.end.saturating_sub(self.offset()));
        if present >= wanted {
            return Ok(());
        }
        self.bytes.copy_within(self.at.., 0);
        self.begin = self.offset();
        self.at = 0;
        let bytes = wanted.max(CHUNK_BYTES).min(self.end - self.begin);
        zeros::resize(&mut self.bytes, bytes);
        let read =
            self.segment.file.read_at(&mut self.bytes[present..], (self.begin + present) as u64);
        read.map_err(WalError::io("read", &self.segment.path))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::wal::record::{Step, Walk};
    use crate::wal::segment::START;
    use crate::wal::{Disk, Entry, EntryKind, Identity, MemoryDisk, OpenMode, Options, Wal};

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(zmesh_base::tier::scale(6, 48)))]

        /// Chunked reading matches reading the whole file, for any chunk boundary and any bit flip.
        #[test]
        fn chunked_read_matches_whole_read(
            sizes in prop::collection::vec(prop_oneof![0_usize..300, 100_000_usize..400_000], 1..12),
            flipped in prop::option::of((any::<prop::sample::Index>(), 0_u8..8)),
        ) {
            let disk = std::sync::Arc::new(MemoryDisk::new());
            let dir = Path::new("data");
            let identity =
                Identity { cluster: uuid::Uuid::nil(), node: "n".parse().unwrap(), raft_id: 1 };
            let options = Options { segment_bytes: 6 << 20, reserve_bytes: 0, ..Options::default() };
            let (mut wal, _) =
                Wal::open(disk.clone(), dir, options, identity.clone()).unwrap();
            for (index, size) in (1..).zip(&sizes) {
                let data = Bytes::from(vec![7; *size]);
                wal.append(&[Entry { term: 1, index, kind: EntryKind::Normal, data }]).unwrap();
            }
            drop(wal);
            let path = crate::wal::recovery::segment_files(&disk.list(dir).unwrap()).remove(0);
            if let Some((at, bit)) = flipped {
                let file = disk.open(&path, OpenMode::Existing).unwrap();
                let start = usize::try_from(START).unwrap();
                let at = (start + at.index((6 << 20) - start)) as u64;
                let mut byte = [0];
                file.read_at(&mut byte, at).unwrap();
                file.write_at(&[byte[0] ^ (1 << bit)], at).unwrap();
            }
            let segment = Segment::open(&*disk, &path, &identity).unwrap();
            let bytes = segment.read().unwrap();
            let start = usize::try_from(START).unwrap();
            let mut walk = Walk::new(&bytes, segment.seed, start);
            let mut chunks = Chunks::new(&segment, start);
            loop {
                match (walk.step(), chunks.record().unwrap()) {
                    (Step::Record { offset, record }, Some(found)) => {
                        prop_assert_eq!((offset, record), found);
                    }
                    (Step::End { offset }, None) => {
                        prop_assert_eq!(offset, chunks.offset());
                        prop_assert!(chunks.ends_in_zeros().unwrap());
                        break;
                    }
                    (Step::Damaged { offset, .. }, None) => {
                        prop_assert_eq!(offset, chunks.offset());
                        prop_assert!(!chunks.ends_in_zeros().unwrap());
                        break;
                    }
                    (step, found) => prop_assert!(false, "{:?}, {:?}", step, found.is_some()),
                }
            }
        }
    }
}
