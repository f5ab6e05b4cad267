//! The log as copies use it: its client, and the parts of its state machine that they copy.

pub(crate) mod positions;

pub(crate) use zmesh_log::{CONSUMER_GROUPS_MAX, LogMachine};
pub(crate) use zmesh_log::{changes, control, copy, position, scope};
pub(crate) use zmesh_node::log::*;
