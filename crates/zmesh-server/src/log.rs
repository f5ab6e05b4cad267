//! The log under one name: its state machine from `zmesh-log`, and its client from `zmesh-node`.

pub use zmesh_log::{CONSUMER_GROUPS_MAX, CURSORS_MAX, LogMachine, TOPIC_CURSORS_MAX, TOPICS_MAX};
pub use zmesh_log::{Upkeep, groups, keep, start, start_on, try_start_on};
pub use zmesh_node::log::*;
