//! The arguments and results of searches in a subject index.
//!
//! Pure. Times are milliseconds since the Unix epoch.
#![allow(missing_docs, reason = "not exported by `zmesh`")]

use bytes::Bytes;

use super::groups::PushedGroup;
use super::options::SubjectOptions;
use crate::codec::{List, Name, Plain, Value, Wire};
use crate::log::batch::Batch;

/// Which of the records that pass a filter are wanted.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub enum RecordSearch {
    /// Those from this offset on.
    #[wire(tag = 0)]
    From(u64),
    /// Those from this time on.
    #[wire(tag = 1)]
    Since(u64),
    #[wire(tag = 2)]
    Last,
    /// The last one before `until` of each subject, unless that is before `from`.
    #[wire(tag = 3)]
    LastOfEach { from: u64, until: u64 },
}

#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct FoundPage {
    /// The first of the wanted records, in order and with the times of the log.
    pub batches: Vec<Batch>,
    /// The number of all wanted records, if it was asked for.
    pub total: u64,
}

/// Which of the records that pass a filter are removed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub enum PurgeRange {
    /// Those before this offset.
    #[wire(tag = 0)]
    Before(u64),
    /// All but this many of the newest.
    #[wire(tag = 1)]
    Keep(u64),
    /// The one with this offset.
    #[wire(tag = 2)]
    At(u64),
    /// Like [`At`](Self::At), and its bytes later leave the files of every member. That rewrites all
    /// records of the Raft group in the background.
    #[wire(tag = 3)]
    Erase(u64),
}

#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct SubjectCounts {
    /// Subjects in order, each with its number of records.
    #[wire(with = List<(Value, Plain)>)]
    pub rows: Vec<(Bytes, u64)>,
    /// The number of all subjects that pass the filter.
    pub total: u64,
}

/// The topics with a subject index in one Raft group.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct CatalogPage {
    /// Changes whenever the list does.
    pub version: u64,
    /// Each name, with a version that changes with the topic's [entry](CatalogEntry) and whenever one
    /// of its consumer groups is defined or deleted.
    #[wire(with = List<(Name, Plain)>)]
    pub topics: Vec<(Bytes, u64)>,
    pub more: bool,
}

/// What each NATS port must know of a topic.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct CatalogEntry {
    pub id: u64,
    pub version: u64,
    pub options: SubjectOptions,
    pub pushed: Vec<PushedGroup>,
    /// The id of each consumer group, in rising order, and how often it was defined.
    #[wire(with = List<(Plain, Plain)>)]
    pub revisions: Vec<(u64, u64)>,
    /// Whether there is [`DueWork`].
    pub has_work: bool,
}

/// The consumer groups of a topic for which an exchange would find something.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct ReadyGroups {
    /// A hash of the list. That of an empty one is 0.
    pub version: u64,
    /// Each id, in rising order, with its number of [exchanges](super::TakenRecords::exchanges).
    #[wire(with = List<(Plain, Plain)>)]
    pub groups: Vec<(u64, u64)>,
}

/// Some of what waits for an append with a [cause](super::RecordCause).
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct DueWork {
    /// The subjects whose last record has expired.
    #[wire(with = List<Value>)]
    pub expired: Vec<Bytes>,
    /// The time and the offset of each record that is due.
    #[wire(with = List<(Plain, Plain)>)]
    pub due: Vec<(u64, u64)>,
}
