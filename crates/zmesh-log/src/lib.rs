//! The state machine of the log: topics, consumer groups and scheduled records.
//!
//! Records stay in the Raft log that has replicated them. A `topic` only has an `index` into it, and
//! its `consumers` only offsets. The `machine` leads from each command to its handler, and `upkeep` is
//! what the leader does in the background. Commands and client are in `zmesh-node`.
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
mod upkeep;

/// Consumer groups: the replicated state, and the client side from `zmesh-node`.
pub mod groups {
    pub use zmesh_node::log::groups::*;

    pub use super::consumers::{AlarmChange, GroupAlarm, Groups};
}

pub use hosted::HostedLog;
pub use machine::{
    CONSUMER_GROUPS_MAX, CURSORS_MAX, LogMachine, TOPIC_CURSORS_MAX, TOPICS_MAX, copy,
};
pub use schedule::payloads;
pub use upkeep::{Upkeep, keep, start, start_on, try_start_on};
use zmesh_node::{log, node, replica};
use zmesh_protocol::{codec, protocol};
use zmesh_storage::{cow, wal};

#[cfg(test)]
mod golden;
