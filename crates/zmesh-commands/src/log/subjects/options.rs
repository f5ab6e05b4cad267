//! The options and the status of a topic with a subject index.
//!
//! Pure.

use std::time::Duration;

use bytes::Bytes;

use crate::codec::{List, Value, Wire};

/// What a topic with a subject index keeps. Its limits are exact, and `None` means unlimited.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
#[non_exhaustive]
pub struct SubjectOptions {
    /// Whether consumer groups remove records.
    pub retention: SubjectRetention,
    /// The age at which a record is removed.
    pub age: Option<Duration>,
    /// The most bytes.
    pub bytes: Option<u64>,
    /// The most records.
    pub records: Option<u64>,
    /// The most records of one subject.
    pub subject_records: Option<u64>,
    /// The most consumer groups.
    pub groups: Option<u32>,
    /// Refuses new records at the limits of bytes and records, instead of removing the oldest.
    pub rejects_when_full: bool,
    /// The same for the limit of one subject.
    pub rejects_when_subject_full: bool,
    /// Refuses all appends and removals.
    pub is_sealed: bool,
    /// Lets an append [replace](super::Rollup) earlier records, which its sender may not purge.
    pub allows_rollups: bool,
    /// Notes each subject whose last record expires, so that a NATS port appends a marker.
    pub marks_expiry: bool,
    /// How long the id of a record prevents another with that id.
    pub id_window: Duration,
    /// What each record counts besides its subject, value and headers. Like the default subject, it can
    /// change only while the topic has no records.
    pub record_overhead: u32,
    /// The subject of the records without a key. If it is empty, that is the topic's name.
    #[wire(with = Value)]
    pub default_subject: Bytes,
    /// The patterns whose messages the NATS ports append. Those of two topics cannot overlap.
    #[wire(with = List<Value>)]
    pub captures: Vec<Bytes>,
    /// Text that the log only stores. The NATS port keeps a stream's configuration here.
    #[wire(with = Value)]
    pub note: Bytes,
}

/// When a record is removed before it reaches a limit.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire)]
pub enum SubjectRetention {
    /// Never.
    #[default]
    #[wire(tag = 0)]
    Limits,
    /// As soon as no consumer group needs it, which may be at its append.
    #[wire(tag = 1)]
    Interest,
    /// When it is finished. A record that matches no consumer group waits for one.
    #[wire(tag = 2)]
    WorkQueue,
}

/// The state of a topic with a subject index. Times are milliseconds since the Unix epoch.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
#[non_exhaustive]
pub struct SubjectStatus {
    /// The topic's id.
    pub id: u64,
    /// The options.
    pub options: SubjectOptions,
    /// When the index was created.
    pub created: u64,
    /// The offset of the oldest record, or `next`.
    pub first: u64,
    /// The offset of the next record.
    pub next: u64,
    /// The time of the oldest record, or 0.
    pub first_time: u64,
    /// The time of the last append, or 0.
    pub last_time: u64,
    /// The number of records.
    pub records: u64,
    /// Their size.
    pub bytes: u64,
    /// The number of subjects that have records.
    pub subjects: u64,
    /// The number of consumer groups.
    pub groups: u64,
    /// Whether a large removal is still in progress.
    pub is_purging: bool,
    /// Whether a restore is in progress. Its options are provisional, and only it can change them.
    pub is_restoring: bool,
}
