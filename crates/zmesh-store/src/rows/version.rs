//! One version of one key, shared by reference count.
//!
//! Pure.

use std::hint::black_box;
use std::ops::Deref;

use triomphe::ThinArc;

use super::key::Key;
use super::layout::{Pack, SCRIPTS};
use crate::kv::command::ValueWriter;

/// The bytes charged per version in addition to its key and value; roughly its memory overhead.
const OVERHEAD: u64 = 100;

/// A key's value at one revision, or a tombstone. Metadata, key and value share one
/// reference-counted allocation, so clones are cheap. The value is copied, because a slice of the
/// command would keep a whole frame alive.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Version(ThinArc<VersionMetadata, u8>);

/// The metadata of a version.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct VersionMetadata {
    /// The revision of the change.
    pub(crate) revision: u64,
    /// The key's creation revision; 0 for a tombstone.
    pub(crate) created: u64,
    /// The number of writes since creation, with the [`ValueWriter`]; 0 for a tombstone.
    pub(crate) marked_version: u64,
    /// The lease; 0 for none.
    pub(crate) lease: u64,
    pub(crate) key: Key,
}

impl VersionMetadata {
    /// The number of writes since creation.
    pub(crate) fn version(&self) -> u64 {
        ValueWriter::split(self.marked_version).1
    }

    pub(crate) fn writer(&self) -> ValueWriter {
        ValueWriter::split(self.marked_version).0
    }
}

impl Version {
    pub(crate) fn new(key: Key, value: &[u8], numbers: VersionNumbers) -> Self {
        let VersionNumbers { revision, created, version, lease } = numbers;
        let change = VersionMetadata { revision, created, marked_version: version, lease, key };
        Self(ThinArc::from_header_and_slice(change, value))
    }

    /// Creates the first version of a key without a lease.
    pub(crate) fn first(key: Key, value: &[u8], revision: u64) -> Self {
        Self::new(key, value, VersionNumbers { revision, created: revision, version: 1, lease: 0 })
    }

    /// Creates a tombstone.
    pub(crate) fn cleared(key: Key, revision: u64) -> Self {
        Self::new(key, &[], VersionNumbers { revision, created: 0, version: 0, lease: 0 })
    }

    pub(crate) fn key(&self) -> &[u8] {
        self.key.bytes()
    }

    pub(crate) fn value(&self) -> &[u8] {
        &self.0.slice
    }

    /// Prefetches the metadata and the start of the value into the CPU cache.
    pub(crate) fn prefetch(&self) {
        const LINE: usize = 64;
        let lines = self.value().iter().step_by(LINE).take(3).chain(self.value().last());
        black_box(lines.fold(self.revision, |sum, byte| sum ^ u64::from(*byte)));
    }

    /// The element rows of the collection `id` that this version of its pack stands for.
    pub(crate) fn unpacked(&self, id: u64) -> Vec<Self> {
        let rows = Pack::decode(self.value()).into_iter().flat_map(|pack| pack.elements(id));
        rows.map(|(row, value)| self.renamed(&row, value)).collect()
    }

    /// Another row with the numbers of this version.
    pub(crate) fn renamed(&self, row: &[u8], value: &[u8]) -> Self {
        let VersionMetadata { revision, created, marked_version: version, lease, .. } = **self;
        Self::new(Key::new(row), value, VersionNumbers { revision, created, version, lease })
    }

    pub(crate) fn is_clear(&self) -> bool {
        self.marked_version == 0
    }

    /// Its [`charge`] while it is the latest version.
    pub(crate) fn charge(&self) -> u64 {
        charge(self.key(), self.value().len())
    }

    /// The size charged against the store's limits.
    pub(crate) fn cost(&self) -> u64 {
        cost(self.key().len(), self.value().len())
    }
}

impl Deref for Version {
    type Target = VersionMetadata;

    fn deref(&self) -> &VersionMetadata {
        &self.0.header.header
    }
}

/// The size that a key and value are charged against the store's limits.
pub(crate) fn cost(key_bytes: usize, value_bytes: usize) -> u64 {
    (key_bytes + value_bytes) as u64 + OVERHEAD
}

/// What a row counts towards the quota. Cached scripts have a limit of their own, so that they never
/// displace keys, and a full store can still run them.
pub(crate) fn charge(row: &[u8], value_bytes: usize) -> u64 {
    if row.starts_with(SCRIPTS) { 0 } else { cost(row.len(), value_bytes) }
}

/// The numeric metadata of a version.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VersionNumbers {
    pub(crate) revision: u64,
    pub(crate) created: u64,
    /// See [`VersionMetadata::marked_version`].
    pub(crate) version: u64,
    pub(crate) lease: u64,
}

impl VersionNumbers {
    /// Whether they can be those of a row that exists.
    pub(crate) fn are_of_value(self) -> bool {
        let (_, version) = ValueWriter::split(self.version);
        (1..=self.revision).contains(&self.created)
            && (1..=self.revision - self.created + 1).contains(&version)
    }
}
