//! What makes a topic a job queue: it keeps what is unprocessed, and nothing else.
//!
//! Pure.

use std::fmt;

use serde::Serialize;

use crate::codec::{Name, Wire};

/// How a topic treats the records that are not consumed yet. The default is a plain topic.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Wire)]
#[non_exhaustive]
pub struct QueueOptions {
    /// Discards a record once all consumer groups and cursors have finished it. A dead letter is
    /// not finished. A topic without a consumer group keeps everything.
    pub until_consumed: bool,
    /// Rejects appends at the topic's limit of bytes or records, instead of dropping old records.
    /// The outbox and scheduled records wait. An age limit still drops records.
    pub rejects_when_full: bool,
}

/// The state of a topic as a queue.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Wire)]
#[non_exhaustive]
pub struct QueueStatus {
    /// The options.
    #[serde(flatten)]
    pub options: QueueOptions,
    /// Whether the topic rejects appends now.
    pub is_full: bool,
    /// What needs the oldest record that is still needed. `None` if no record is, or if the topic
    /// has no consumer group.
    pub held_by: Option<QueueHolder>,
}

/// What keeps a record in its topic.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Wire)]
#[non_exhaustive]
pub struct QueueHolder {
    /// The offset of the record.
    pub offset: u64,
    /// The kind of the reader.
    pub kind: HolderKind,
    /// The name of the reader.
    #[wire(with = Name)]
    pub name: String,
}

/// The kind of a [`QueueHolder`].
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Wire)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum HolderKind {
    /// The record is a dead letter of this consumer group.
    #[wire(tag = 0)]
    DeadLetter,
    /// This consumer group has not finished the record.
    #[wire(tag = 1)]
    Group,
    /// This cursor has not passed the record.
    #[wire(tag = 2)]
    Cursor,
    /// A mirror or a dump has not copied the record.
    #[wire(tag = 3)]
    Copy,
}

impl QueueOptions {
    /// The options of a job queue, which never drops an unprocessed record for lack of space.
    pub const JOBS: Self = Self { until_consumed: true, rejects_when_full: true };

    /// Sets [`until_consumed`](Self#structfield.until_consumed).
    pub const fn until_consumed(self, until_consumed: bool) -> Self {
        Self { until_consumed, ..self }
    }

    /// Sets [`rejects_when_full`](Self#structfield.rejects_when_full).
    pub const fn rejects_when_full(self, rejects_when_full: bool) -> Self {
        Self { rejects_when_full, ..self }
    }
}

impl QueueStatus {
    /// Creates a status.
    pub fn new(options: QueueOptions, is_full: bool, held_by: Option<QueueHolder>) -> Self {
        Self { options, is_full, held_by }
    }
}

impl HolderKind {
    /// The name in JSON, such as `dead_letter`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::DeadLetter => "dead_letter",
            Self::Group => "group",
            Self::Cursor => "cursor",
            Self::Copy => "copy",
        }
    }
}

impl QueueHolder {
    /// Creates a holder.
    pub fn new(offset: u64, kind: HolderKind, name: String) -> Self {
        Self { offset, kind, name }
    }
}

impl fmt::Display for QueueHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            HolderKind::DeadLetter => "a dead letter of consumer group",
            HolderKind::Group => "consumer group",
            HolderKind::Cursor => "cursor",
            HolderKind::Copy => "the copy",
        };
        write!(f, "{kind} {} at offset {}", self.name, self.offset)
    }
}
