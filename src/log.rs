//! The ordered durable log: topics of records, one copy on disk.
//!
//! A topic is a list of records. Each record has an offset, counted from 0, which never changes. [`Log`] is
//! the client, for any node, and [`start`] runs a replica of a group of topics on a node. The first append
//! creates a topic, or [`Topic::create`].
//!
//! # What is promised
//!
//! - [`Topic::append`] and [`append_batch`](Topic::append_batch) return when the records are on the disks of
//!   a quorum and applied. They are appended once, all or none, in the order of the calls of one handle.
//!   [`append_at`](Topic::append_at) appends at the expected offset, or not at all;
//!   [`append_with`](Topic::append_with) promises what the requested level says.
//! - [`Topic::read`], [`view`](Topic::view), [`offset_at`](Topic::offset_at) and [`Cursor::load`] return when
//!   a quorum has confirmed the leader: they see everything that was acknowledged before.
//! - [`Topic::tail`] gives committed records only, in order, each once and without gaps. A topic that is
//!   [compacted](Compaction) has gaps where a later record has the same key; the last record of each key is
//!   there.
//! - [`Cursor::store`], [`Topic::trim`], [`delete`](Topic::delete) and other changes return when they are on
//!   the disks of a quorum and applied, and are done once.
//!
//! A failed operation that may have been done says so: [`Error::effect`]. There is no order between topics,
//! though those of one group share a log. A replica that lags shows older data, never wrong data.
//!
//! # Where it comes from
//!
//! Offsets, batches that are stored as they were sent, sparse indexes and retention are Kafka's; durable
//! cursors and appends at an expected offset are Liftbridge's; groups of consumers that redeliver are like
//! those of NATS JetStream. Liftbridge's author also proposed to use the log of the consensus as the log of
//! the messages, with offsets as an index into it.
//!
//! # Limits
//!
//! A group has up to 100,000 topics, and as many cursors; there are up to 16 groups. A record has up to 8 MiB
//! less 1 KiB, a batch 65,536 records. The index takes 40 bytes of memory for every few KiB of a topic, or
//! for each of its batches if those of other topics lie between them.

pub use zmesh_node::log::Batch;
pub use zmesh_node::log::{Answer, Dirty, InvalidAnswer, Page, TopicView};
/// Consumer groups: several members share the work of a topic.
///
/// Each record goes to one member at a time. It is delivered again when it is not acknowledged in time,
/// when its member leaves or falls silent, or when its member says that it failed; after enough tries it
/// becomes a dead letter. So a record is worked on at least once, and work must be idempotent.
pub mod groups {
    pub use zmesh_node::log::groups::Delivery;
    pub use zmesh_node::log::groups::Group;
    pub use zmesh_node::log::groups::GroupError;
    pub use zmesh_node::log::groups::{
        BATCH_MAX, Bounds, Counts, DeadLetter, Delivered, GROUPS_MAX, GroupCommand, GroupOptions,
        GroupQuery, GroupResponse, GroupStatus, InvalidGroupResponse, MEMBERS_MAX, MemberStatus,
        Outcome, PENDING_MAX, Refusal, Settlement, Start, TIMEOUT_MAX, TIMEOUT_MIN, Verdict,
        WheelKind,
    };
    pub use zmesh_node::log::groups::{Member, MemberBuilder};
    #[cfg(feature = "replica")]
    pub use zmesh_server::log::groups::{AlarmChange, GroupAlarm, Groups};
}

pub use zmesh_node::log::Error;
pub use zmesh_node::log::Refusal;
pub use zmesh_node::log::Start;
pub use zmesh_node::log::{AGE_MAX, AGE_MIN, Compaction, InvalidOptions, TopicOptions};
pub use zmesh_node::log::{
    Accepted, Appended, Cursor, Lag, Log, OnLag, ReadLimits, Records, Stored, Tail, Topic,
};
pub use zmesh_node::log::{Append, Command, Expected, InvalidCommand};
pub use zmesh_node::log::{
    BATCH_BYTES_MAX, BATCH_RECORDS_MAX, InvalidRecord, KEY_BYTES_MAX, RECORD_BYTES_MAX, Record,
    WithHeaders,
};
pub use zmesh_node::log::{Bookmark, InvalidBookmark};
pub use zmesh_node::log::{GROUPS_LABEL, GROUPS_MAX, group_of, service};
pub use zmesh_node::log::{NAME_BYTES_MAX, is_name};
pub use zmesh_node::log::{PAGE_ROWS_MAX, Query, Read};
#[cfg(feature = "replica")]
pub use zmesh_server::log::{
    CONSUMER_GROUPS_MAX, CURSORS_MAX, LogMachine, TOPIC_CURSORS_MAX, TOPICS_MAX,
};
#[cfg(feature = "replica")]
pub use zmesh_server::log::{Upkeep, keep, start, start_on, try_start_on};
