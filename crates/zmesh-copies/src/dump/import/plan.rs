//! What a restore will change, as its check has found.
//!
//! Pure.

use serde::Serialize;

/// What an [`Import`](super::Import) will change.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct ImportPlan {
    /// The keys of the dump, or of its selection.
    pub keys: u64,
    /// How many of those the store has.
    pub existing_keys: u64,
    /// The topics of the dump, or of its selection.
    pub topics: Vec<PlannedTopic>,
}

/// What a restore will do to a topic.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct PlannedTopic {
    /// Its name in the cluster.
    pub name: String,
    /// Whether the cluster has it.
    pub exists: bool,
    /// Its records in the dump, including those that are scheduled or wait in the outbox.
    pub records: u64,
    /// How many of those it has, or has had.
    pub existing_records: u64,
    /// How many of the others are older than its age limit, which removes them again.
    pub expired_records: u64,
    /// Whether it is held afterwards, so that its consumer groups get no records.
    pub is_held: bool,
}

/// What a restore does about the data that the cluster has.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ImportMode {
    /// There must be none.
    Empty,
    /// It must have other names.
    Add,
    /// Keys are kept, and topics are continued.
    Keep,
    /// Keys are replaced, and topics are continued.
    Merge,
}

impl ImportMode {
    pub(super) const fn continues_topics(self) -> bool {
        matches!(self, Self::Keep | Self::Merge)
    }
}
