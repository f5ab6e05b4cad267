//! Topics with a subject index, which know each record by its key.
//!
//! The key of a record is its *subject*: words separated by dots. Such a topic finds the last record of
//! a subject, removes single records, and keeps its limits exactly. Its consumer groups can have filters.

mod adoption;
mod append;
pub mod details;
pub mod filter;
mod groups;
mod options;
mod queries;

pub use adoption::{OUTLINES_BYTES_MAX, RecordOutline, TopicOutline};
pub use append::{
    AppendOutcome, AppendTerms, DUE_HEADER, HEADER_BYTES_HEADER, ID_HEADER, MARKER_HEADER,
    RecordCause, Rollup, TTL_HEADER,
};
pub use filter::SubjectFilter;
pub use groups::{
    AckMode, FilteredGroup, GroupDefinition, GroupStart, GroupTerms, GroupVerdict, OffsetVerdict,
    PushedGroup, RecordDemand, TakenRecord, TakenRecords,
};
pub use options::{SubjectOptions, SubjectRetention, SubjectStatus};
pub use queries::{
    CatalogEntry, CatalogPage, DueWork, FoundPage, PurgeRange, ReadyGroups, RecordSearch,
    SubjectCounts,
};
