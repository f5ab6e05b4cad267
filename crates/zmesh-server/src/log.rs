//! The log under one name: its state machine from `zmesh-log`, its client from `zmesh-node`, and the
//! tasks of its leader.

mod upkeep;

pub use upkeep::{Upkeep, keep, start, start_on, try_start_on};
pub use zmesh_client::log::*;
pub use zmesh_log::{CONSUMER_GROUPS_MAX, CURSORS_MAX, LogMachine, TOPIC_CURSORS_MAX, TOPICS_MAX};

/// Consumer groups: the replicated state and the client side.
pub mod groups {
    pub use zmesh_client::log::groups::*;
    pub use zmesh_log::{AlarmChange, GroupAlarm, Groups};
}
