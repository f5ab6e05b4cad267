//! The log as copies use it: its client, and the parts of its state machine that they copy.

pub(crate) mod positions;

pub(crate) use zmesh_client::log::*;
pub(crate) use zmesh_log::{
    CONSUMER_GROUPS_MAX, LogMachine, changes, control, copy, position, scope,
};
