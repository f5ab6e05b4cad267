//! The replicated log: durable, ordered topics whose records are stored once on each replica's
//! disk.
//!
//! A topic is a sequence of records. Each record has an immutable offset, counted from 0. [`Log`]
//! is the client and works on any node; [`start`] runs a replica of one Raft group of topics. A
//! topic is created by its first append or by [`Topic::create`].
//!
//! # Guarantees
//!
//! - [`Topic::append`] and [`append_batch`](Topic::append_batch) return once the records are
//!   durable on a quorum and applied. Records are appended exactly once, atomically, and in call
//!   order per handle. [`append_at`](Topic::append_at) appends at the expected offset or not at
//!   all; [`append_with`](Topic::append_with) gives the guarantees of the requested acknowledgement
//!   level.
//! - A [scheduled](Scheduling) record is appended exactly once when it is due, and never early.
//! - [`Topic::read`], [`view`](Topic::view), [`offset_at`](Topic::offset_at) and [`Cursor::load`]
//!   return after a quorum has confirmed the leader, so they see every previously acknowledged
//!   write.
//! - [`Topic::tail`] yields only committed records, in order, without duplicates or gaps. A
//!   [compacted](Compaction) topic is the exception: it may omit records that were superseded by a
//!   later record with the same key. The latest record of each key is retained. A topic with a
//!   [subject index](subjects) omits the records that it has removed.
//! - [`Cursor::store`], [`Topic::trim`], [`delete`](Topic::delete) and other writes return once
//!   they are durable on a quorum and applied, and take effect exactly once.
//!
//! [`Error::effect`] reports whether a failed operation may have taken effect. There is no ordering
//! across topics, although the topics of a Raft group share one Raft log. A lagging replica returns
//! stale data, never incorrect data.
//!
//! # Prior art
//!
//! Offsets, batches stored as sent, sparse indexes and retention come from Kafka. Durable cursors
//! and appends at an expected offset come from Liftbridge. Consumer groups with redelivery resemble
//! those of NATS JetStream. Liftbridge's author also proposed using the Raft log as the message
//! log, with offsets as an index into it.
//!
//! # Limits
//!
//! There are up to 16 Raft groups, each with up to 100,000 topics and 100,000 cursors. A record is
//! at most 8 MiB minus 1 KiB, and a batch holds at most 65,536 records. The offset index uses 40
//! bytes of memory for every few KiB of a topic. If a topic's batches are interleaved with those of
//! other topics, it uses 40 bytes per batch.

pub use zmesh_node::log::Batch;
pub use zmesh_node::log::{Dirty, Page, TopicView};
/// Consumer groups: several consumers share the records of a topic.
///
/// Each record is delivered to one consumer at a time. It is redelivered if it is not acknowledged
/// in time, or if its consumer leaves, times out or reports a failure. After too many attempts it
/// becomes a dead letter. Delivery is at least once, so processing must be idempotent.
pub mod groups {
    pub use zmesh_node::log::groups::Delivery;
    pub use zmesh_node::log::groups::Group;
    pub use zmesh_node::log::groups::GroupError;
    pub use zmesh_node::log::groups::{
        BATCH_MAX, Bounds, Counts, DeadLetter, Delivered, GROUPS_MAX, GroupOptions, GroupStatus,
        MEMBERS_MAX, MemberStatus, Outcome, PENDING_MAX, Refusal, Settlement, Start, TIMEOUT_MAX,
        TIMEOUT_MIN, Verdict, WheelKind,
    };
    pub use zmesh_node::log::groups::{Backoff, GroupPolicy, PolicyStatus};
    pub use zmesh_node::log::groups::{Consumer, ConsumerBuilder};
    pub use zmesh_node::log::groups::{DeadRecord, Job, JobError, Worker, WorkerBuilder};
    pub use zmesh_node::log::groups::{GroupAges, JobFailure};
    #[cfg(feature = "replica")]
    pub use zmesh_server::log::groups::{AlarmChange, GroupAlarm, Groups};
}

/// Topics with a subject index, which know each record by its key.
///
/// The key of a record is its *subject*: words separated by dots. Such a topic finds the last record of
/// a subject, removes single records, and keeps its limits exactly. Its consumer groups can have
/// filters. Start with [`Topic::configure_subjects`].
pub mod subjects {
    pub use zmesh_node::log::subjects::{
        AppendOutcome, AppendTerms, ID_HEADER, PurgeRange, RecordCause, Rollup, SubjectFilter,
        SubjectOptions, SubjectRetention, SubjectStatus, TTL_HEADER,
    };
}

#[doc(hidden)]
pub use zmesh_node::log::Claim;
pub use zmesh_node::log::Error;
pub use zmesh_node::log::Refusal;
pub use zmesh_node::log::Start;
pub use zmesh_node::log::{AGE_MAX, AGE_MIN, Compaction, InvalidOptions, TopicOptions};
pub use zmesh_node::log::{
    Accepted, Appended, Cursor, Lag, Log, OnLag, PagedList, ReadLimits, Records, Stored, Tail,
    Topic,
};
pub use zmesh_node::log::{Append, Expected, InvalidCommand};
pub use zmesh_node::log::{Appending, Scheduled, ScheduledRecord, Scheduling};
pub use zmesh_node::log::{
    BATCH_BYTES_MAX, BATCH_RECORDS_MAX, InvalidRecord, KEY_BYTES_MAX, RECORD_BYTES_MAX, Record,
    WithHeaders,
};
pub use zmesh_node::log::{Bookmark, InvalidBookmark};
pub use zmesh_node::log::{GROUPS_LABEL, GROUPS_MAX, group_of, service};
pub use zmesh_node::log::{HolderKind, QueueHolder, QueueOptions, QueueStatus};
pub use zmesh_node::log::{NAME_BYTES_MAX, is_name};
pub use zmesh_node::log::{PAGE_ROWS_MAX, Read};
pub use zmesh_node::log::{SCHEDULE_DELAY_MAX, SCHEDULED_HEADER, SCHEDULED_MAX};
#[cfg(feature = "replica")]
pub use zmesh_server::log::{
    CONSUMER_GROUPS_MAX, CURSORS_MAX, LogMachine, TOPIC_CURSORS_MAX, TOPICS_MAX,
};
#[cfg(feature = "replica")]
pub use zmesh_server::log::{Upkeep, keep, start, start_on, try_start_on};
