//! The store as part of a cluster that is copied as a whole, and the format of its changes.
//!
//! `digest` defines what is copied. A source finds the changes in `sending`, and a standby applies
//! them in `standby`. Rows are copied with their revisions and leases, so a feature that keeps its
//! state in rows needs no copying code of its own.
//!
//! Pure.

mod digest;
mod sending;
pub(crate) mod standby;

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::feature::Feature;

pub use sending::{StoreBase, StoreChanges};

use crate::codec::{Value, Wire};
use crate::kv::command::{VALUE_BYTES_MAX, ValueWriter};
use crate::mvcc::KeyStore;
use crate::rows::key::Key;
use crate::rows::layout::{LONG_ROW_BYTES_MAX, is_score_row};
use crate::rows::merge::merged;
use crate::rows::version::{Version, VersionNumbers};

/// One change of a standby's store. The changes of a cut come in the order of these variants.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub enum StoreChange {
    #[wire(tag = 1)]
    Settings { bytes_max: u64, history_max: [u64; 2], eviction: u8, ahead: u64 },
    #[wire(tag = 2)]
    Lease { id: u64, owner: u64, ttl: Duration },
    /// A change from the history, which watchers of the standby see too.
    #[wire(tag = 3)]
    Event { row: CopiedRow },
    /// Announces that the history no longer has the changes that the standby needs, so differences
    /// or listings follow instead of events. `revision` is that of the cut.
    #[wire(tag = 4)]
    Leap { revision: u64 },
    /// A row that differs from the standby's. Watchers of the standby do not see it as an event.
    #[wire(tag = 5)]
    Difference { row: CopiedRow },
    /// All rows of the source after the name `after`, up to the last of `rows` or, if `is_last`, to
    /// the end. The standby compares them with its own rows, and stages the differences.
    #[wire(tag = 6)]
    Listing {
        #[wire(with = Value)]
        after: Bytes,
        is_last: bool,
        rows: Vec<ListedRow>,
    },
    /// No lease has an id in this range.
    #[wire(tag = 7)]
    NoLeases { ids: std::ops::Range<u64> },
}

/// A version of a row, which is a deletion if `version` is 0.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(ensure = Self::is_valid)]
pub struct CopiedRow {
    #[wire(with = Value)]
    name: Bytes,
    #[wire(with = Value)]
    value: Bytes,
    revision: u64,
    created: u64,
    /// With the [`ValueWriter`].
    version: u64,
    lease: u64,
    /// Whether the row exists only in the [score index](crate::rows::score_index).
    is_unversioned: bool,
}

#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub enum ListedRow {
    #[wire(tag = 0)]
    Whole { row: CopiedRow },
    /// A row that has not changed since the standby's revision, so only its name is sent.
    #[wire(tag = 1)]
    Known {
        #[wire(with = Value)]
        name: Bytes,
    },
}

/// A current row: its name, and its version unless it is only in the score index.
type StoredRow<'a> = (&'a [u8], Option<&'a Version>);

impl StoreChange {
    /// Removes what a standby of this feature level cannot store.
    pub fn limit_to_level(&mut self, level: u32) {
        if Feature::SparingFlush.is_enabled_at(level) {
            return;
        }
        match self {
            Self::Difference { row } | Self::Event { row } => row.forget_writer(),
            Self::Listing { rows, .. } => {
                for listed in rows {
                    if let ListedRow::Whole { row } = listed {
                        row.forget_writer();
                    }
                }
            }
            Self::Leap { .. }
            | Self::Lease { .. }
            | Self::NoLeases { .. }
            | Self::Settings { .. } => {}
        }
    }
}

impl CopiedRow {
    fn of(version: &Version, is_unversioned: bool) -> Self {
        Self {
            name: Bytes::copy_from_slice(version.key()),
            value: Bytes::copy_from_slice(version.value()),
            revision: version.revision,
            created: version.created,
            version: version.marked_version,
            lease: version.lease,
            is_unversioned,
        }
    }

    fn stored(name: &[u8], version: Option<&Version>) -> Self {
        let entry = || Self::of(&Version::first(Key::new(name), &[], 1), true);
        version.map_or_else(entry, |version| Self::of(version, false))
    }

    fn deletion(name: &[u8]) -> Self {
        Self::of(&Version::cleared(Key::new(name), 1), false)
    }

    fn forget_writer(&mut self) {
        (_, self.version) = ValueWriter::split(self.version);
    }

    fn to_version(&self) -> Version {
        let Self { revision, created, version, lease, .. } = *self;
        let numbers = VersionNumbers { revision, created, version, lease };
        Version::new(Key::new(&self.name), &self.value, numbers)
    }

    /// Whether the row is within the limits that a snapshot can hold.
    fn is_valid(&self) -> bool {
        let Self { revision, created, version, lease, .. } = *self;
        let has_numbers = match version {
            0 => (created, lease, self.value.len()) == (0, 0, 0) && revision > 0,
            _ => VersionNumbers { revision, created, version, lease }.are_of_value(),
        };
        has_numbers
            && revision < u64::MAX / 2
            && (1..=LONG_ROW_BYTES_MAX).contains(&self.name.len())
            && self.value.len() <= LONG_ROW_BYTES_MAX.max(VALUE_BYTES_MAX)
            && (!self.is_unversioned || is_score_row(&self.name))
    }
}

impl ListedRow {
    fn name(&self) -> &Bytes {
        let (Self::Whole { row: CopiedRow { name, .. } } | Self::Known { name }) = self;
        name
    }
}

impl KeyStore {
    /// The current rows after a name, in order.
    fn rows_after<'a>(&'a self, name: &[u8]) -> impl Iterator<Item = StoredRow<'a>> + use<'a> {
        use std::ops::Bound::{Excluded, Unbounded};
        let versioned = self.live.range::<[u8]>((Excluded(name), Unbounded));
        let entries = self.scores.entries.range::<[u8]>((Excluded(name), Unbounded));
        let versioned = versioned.map(|(name, latest)| (name.bytes(), Some(&latest.version)));
        merged(versioned, entries.map(|(name, ())| (name.bytes(), None)), false)
    }
}
