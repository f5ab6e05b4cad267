//! The replicated log: durable, ordered topics whose records are stored once on each replica's
//! disk.
//!
//! A topic is a sequence of records. Each record has an immutable offset, counted from 0. [`Log`]
//! is the client and works on any node; a [`Host`](crate::host::Host) runs the replicas. A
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

pub mod groups;
pub mod subjects;

pub use zmesh_client::log::{
    Accepted, Appended, Appending, Bookmark, Compaction, Cursor, Error, HolderKind,
    InvalidBookmark, InvalidCommand, InvalidOptions, InvalidRecord, Lag, Log, OnLag, PagedList,
    QueueHolder, QueueOptions, QueueStatus, ReadLimits, Record, Records, Refusal, Scheduled,
    ScheduledRecord, Scheduling, Start, Stored, Tail, Topic, TopicOptions, TopicView, WithHeaders,
};
