//! What a dump needs of a subject index, besides its options, records and positions.
//!
//! A standby copies the index as it is stored. A restore rebuilds it from the records, so that a dump
//! does not depend on that form, and then adds these details.
//!
//! Pure. Times are milliseconds since the Unix epoch.
#![allow(missing_docs, reason = "not exported by `zmesh`")]

use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::filter::{PATTERNS_MAX, SubjectFilter};
use super::options::SubjectOptions;
use crate::codec::{List, Name, Optional, Plain, Value, Wire};
use crate::log::schedule::NUMBER_MAX;

/// The most ids of one detail.
pub const DETAIL_IDS_MAX: usize = 8_192;
/// The most due times or subjects of one detail.
pub const DETAIL_ITEMS_MAX: usize = 256;

// Only this crate can match all the options. Add a new one to `DumpedIndex` in `zmesh-server` first.
const _: fn(&SubjectOptions) = |options| {
    let SubjectOptions {
        retention: _,
        age: _,
        bytes: _,
        records: _,
        subject_records: _,
        groups: _,
        rejects_when_full: _,
        rejects_when_subject_full: _,
        is_sealed: _,
        allows_rollups: _,
        marks_expiry: _,
        id_window: _,
        record_overhead: _,
        default_subject: _,
        captures: _,
        note: _,
    } = options;
};

/// Selects the [`IndexDetail`] of the same name.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub enum DetailKey {
    #[wire(tag = 0)]
    Head,
    /// Those of the records in this range.
    #[wire(tag = 1)]
    Ids(Range<u64>),
    /// Those after this one.
    #[wire(tag = 2)]
    Dues { time: u64, offset: u64 },
    /// Those after this subject.
    #[wire(tag = 3)]
    Expired(#[wire(with = Optional<Value>)] Option<Bytes>),
    /// The one after this many others.
    #[wire(tag = 4)]
    Purge(u32),
    #[wire(tag = 5)]
    Group(#[wire(with = Name)] String),
}

#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub enum IndexDetail {
    /// The last record may be gone.
    #[wire(tag = 0)]
    Head {
        created: u64,
        last_time: u64,
        #[wire(with = Value)]
        last_id: Bytes,
    },
    /// An index takes ids only in the order of their offsets, so they are restored before the records.
    #[wire(tag = 1)]
    Ids(Vec<DumpedId>),
    /// The time and offset of each record that becomes due. Its header has only the first time.
    #[wire(tag = 2)]
    Dues(#[wire(with = List<(Plain, Plain)>)] Vec<(u64, u64)>),
    /// The subjects that wait for a marker.
    #[wire(tag = 3)]
    Expired(#[wire(with = List<Value>)] Vec<Bytes>),
    /// What a purge has yet to remove.
    #[wire(tag = 4)]
    Purge { filter: SubjectFilter, offsets: Range<u64> },
    #[wire(tag = 5)]
    Group {
        #[wire(with = Name)]
        name: String,
        history: GroupHistory,
    },
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub struct DumpedId {
    pub hash: [u64; 2],
    pub offset: u64,
    pub time: u64,
}

/// What a consumer group has delivered. See [`FilteredGroup`](super::FilteredGroup) for the fields, whose
/// names are part of the dump's format.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, Wire)]
#[serde(deny_unknown_fields)]
pub struct GroupHistory {
    pub created: u64,
    pub delivered_at: u64,
    pub acked_at: u64,
    pub deliveries: u64,
    pub delivered_end: u64,
    pub finished_deliveries: u64,
    pub finished_end: u64,
    pub unfinished: Vec<UnfinishedDelivery>,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, Wire)]
#[serde(deny_unknown_fields)]
pub struct UnfinishedDelivery {
    pub offset: u64,
    /// The attempts that have ended.
    pub tries: u32,
    /// The number of the last delivery, and of the first if there was another.
    pub last: u64,
    pub first: Option<u64>,
}

impl DetailKey {
    /// The key that follows this one, which has found `detail`.
    pub fn after(&self, detail: &IndexDetail) -> Option<Self> {
        match (self, detail) {
            (Self::Ids(offsets), IndexDetail::Ids(ids)) => {
                Some(Self::Ids(ids.last()?.offset.checked_add(1)?..offsets.end))
            }
            (_, IndexDetail::Dues(dues)) => {
                dues.last().map(|it| Self::Dues { time: it.0, offset: it.1 })
            }
            (_, IndexDetail::Expired(all)) => Some(Self::Expired(Some(all.last()?.clone()))),
            (Self::Purge(skipped), _) => skipped.checked_add(1).map(Self::Purge),
            (_, _) => None,
        }
    }
}

impl IndexDetail {
    /// Whether one command may apply it.
    pub fn is_valid(&self) -> bool {
        match self {
            Self::Head { .. } => true,
            Self::Ids(ids) => {
                ids.len() <= DETAIL_IDS_MAX && ids.iter().all(|id| id.offset < NUMBER_MAX)
            }
            Self::Dues(dues) => dues.len() <= DETAIL_ITEMS_MAX,
            Self::Expired(all) => all.len() <= DETAIL_ITEMS_MAX,
            Self::Purge { filter, .. } => filter.patterns().len() <= PATTERNS_MAX,
            Self::Group { history, .. } => history.deliveries < NUMBER_MAX,
        }
    }
}
