//! Appends with a result for each record.
//!
//! What must survive a dump is in a record's headers, which count on every path into the topic. What
//! only decides the append is in its [`AppendTerms`].
//!
//! Pure.

use bytes::Bytes;

use crate::codec::{Optional, Value, Wire};

/// The header with the id by which a repeated record is recognized.
pub const ID_HEADER: &str = "zmesh-id";
/// The header with the milliseconds after which a record is removed. `never` exempts it from the
/// topic's age limit.
pub const TTL_HEADER: &str = "zmesh-ttl";
/// The header with the time, in Unix milliseconds, at which a record becomes [due](super::DueWork).
pub const DUE_HEADER: &str = "zmesh-due";
/// The header of a record whose expiry is not [marked](super::SubjectOptions::marks_expiry).
pub const MARKER_HEADER: &str = "zmesh-marker";
/// The header with the number of bytes that the headers count, if that is not their stored size.
pub const HEADER_BYTES_HEADER: &str = "zmesh-header-bytes";

/// The conditions and further effects of appending one record.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
#[non_exhaustive]
pub struct AppendTerms {
    /// The offset that the record must get.
    pub offset: Option<u64>,
    /// The offset after the last record of the subject, or 0 if it must have none.
    pub subject_end: Option<u64>,
    /// The pattern to which `subject_end` applies, if that is not the record's subject.
    #[wire(with = Optional<Value>)]
    pub end_of: Option<Bytes>,
    /// The id that the previous record must have had.
    #[wire(with = Optional<Value>)]
    pub last_id: Option<Bytes>,
    /// The earlier records that this one replaces.
    pub rollup: Option<Rollup>,
    /// The work that this record does. Of several workers, only one succeeds.
    pub cause: Option<RecordCause>,
    /// The subject whose last record is removed in the same step. That must have a due time.
    #[wire(with = Optional<Value>)]
    pub cancels: Option<Bytes>,
}

/// The records that a new one replaces.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub enum Rollup {
    /// Those of its subject.
    #[wire(tag = 0)]
    Subject,
    /// All.
    #[wire(tag = 1)]
    Topic,
}

/// The work that an append completes.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub enum RecordCause {
    /// The last record of its subject has expired.
    #[wire(tag = 0)]
    Expiry,
    /// Another record is due.
    #[wire(tag = 1)]
    Due {
        /// The offset of that record.
        offset: u64,
        /// When it was due.
        due: u64,
        /// When it is due again. Without this, it is removed.
        next: Option<u64>,
    },
    /// Another record is due, but asks for nothing that can be done. It loses its due time, and this
    /// record is not stored.
    #[wire(tag = 2)]
    Unusable {
        /// The offset of that record.
        offset: u64,
    },
}

/// What became of one record. Only a stored record takes an offset.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[non_exhaustive]
pub enum AppendOutcome {
    /// It has this offset.
    #[wire(tag = 0)]
    Stored(u64),
    /// The record with this offset had the same id.
    #[wire(tag = 1)]
    Duplicate(u64),
    /// It would get this offset, and not the expected one.
    #[wire(tag = 2)]
    WrongOffset(u64),
    /// The subject ends here, and not as expected.
    #[wire(tag = 3)]
    WrongSubjectEnd(u64),
    /// The previous record had this id, and not the expected one.
    #[wire(tag = 4)]
    WrongLastId(#[wire(with = Value)] Bytes),
    /// The topic is at its limit of records.
    #[wire(tag = 5)]
    TooManyRecords,
    /// The topic is at its limit of bytes.
    #[wire(tag = 6)]
    TooManyBytes,
    /// The subject is at its limit.
    #[wire(tag = 7)]
    SubjectFull,
    /// Its cause was handled by another worker.
    #[wire(tag = 8)]
    Needless,
    /// The record that it cancels has no due time.
    #[wire(tag = 9)]
    NotCancellable,
}
