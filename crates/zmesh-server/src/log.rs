//! The state machine of the log. Commands and client are re-exported from `zmesh-node`.

pub(crate) mod changes;
mod compaction;
#[expect(hidden_glob_reexports, reason = "it extends the module of `zmesh-node`")]
mod consumers;
pub(crate) mod control;
mod index;
mod machine;
pub(crate) mod position;
#[expect(hidden_glob_reexports, reason = "it extends the module of `zmesh-node`")]
pub(crate) mod schedule;
pub(crate) mod scope;
mod upkeep;

/// Consumer groups: the replicated state, and the client side from `zmesh-node`.
pub mod groups {
    pub use zmesh_node::log::groups::*;

    pub use super::consumers::{AlarmChange, GroupAlarm, Groups};
}

pub(crate) use machine::copy;
pub use machine::{CONSUMER_GROUPS_MAX, CURSORS_MAX, LogMachine, TOPIC_CURSORS_MAX, TOPICS_MAX};
pub use upkeep::{Upkeep, keep, start, start_on, try_start_on};
pub use zmesh_node::log::*;

#[cfg(test)]
mod golden;
