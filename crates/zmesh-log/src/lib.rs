//! The state machine of the log: topics, consumer groups and scheduled records.
//!
//! Records stay in the Raft log that has replicated them. A `topic` only has an `index` into it, and
//! its `consumers` only offsets. The `machine` leads from each command to its handler, and `upkeep` has
//! what the leader tasks of `zmesh-server` need. The commands are in `zmesh-commands`.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

#![allow(missing_docs, clippy::missing_errors_doc, clippy::missing_panics_doc, reason = "no API")]

pub mod changes;
mod compaction;
mod consumers;
pub mod control;
mod hosted;
mod index;
mod machine;
pub mod mutant;
pub mod position;
mod schedule;
pub mod scope;
mod subjects;
mod topic;
pub mod upkeep;

pub use consumers::{AlarmChange, GroupAlarm, Groups};
pub use hosted::HostedLog;
pub use machine::{
    CONSUMER_GROUPS_MAX, CURSORS_MAX, LogMachine, TOPIC_CURSORS_MAX, TOPICS_MAX, copy,
};
pub use schedule::payloads;
use zmesh_commands::log;
use zmesh_protocol::codec;
use zmesh_replica as replica;
use zmesh_storage::{cow, wal};

#[cfg(test)]
mod golden;
