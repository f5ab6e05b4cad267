//! Topics with a subject index, which know each record by its key.
//!
//! The key of a record is its *subject*: words separated by dots. Such a topic finds the last record of
//! a subject, removes single records, and keeps its limits exactly. Its consumer groups can have
//! filters. Start with [`Topic::configure_subjects`](super::Topic::configure_subjects).

pub use zmesh_commands::log::subjects::{
    AppendOutcome, AppendTerms, PurgeRange, RecordCause, Rollup, SubjectFilter, SubjectOptions,
    SubjectRetention, SubjectStatus,
};
