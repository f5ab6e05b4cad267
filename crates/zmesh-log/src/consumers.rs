//! The replicated state of consumer groups, in which several consumers share the work of a topic.
//!
//! Each record is delivered to one consumer at a time. It is redelivered if it is not acknowledged
//! in time, if its consumer leaves or times out, or if the consumer reports a failure; after too
//! many attempts it becomes a dead letter. Delivery is therefore at least once, as with JetStream's
//! pull consumers and Kafka's share groups.
//!
//! The log's state machine has one [`Groups`] per topic and passes it the consumer group commands.
//! A consumer group stores only offsets, never records.
//!
//! Pure and deterministic: equal commands produce equal states and snapshots. Time enters as log
//! time or, below feature level 4, through [alarms](GroupAlarm).

mod applied_policy;
mod attempts;
mod cancellations;
mod cancelling;
mod changes;
mod clock;
mod compacted;
mod dead_letters;
mod definitions;
mod difference;
mod exchange;
mod filtered;
mod group;
mod health;
mod history;
mod job_notes;
mod job_policy;
mod job_states;
mod key_turns;
mod key_usage;
pub(crate) mod keys;
mod legacy;
mod machine;
mod offset_map;
mod order;
mod position;
mod recent_starts;
mod relayed;
mod replaced;
mod revocations;
mod roster;
mod selection;
mod snapshot;
mod summary;
mod takeover;
mod timing;
mod turns;
mod unfinished;
mod wheel;

pub(crate) use cancellations::Cancellation;
pub use legacy::{AlarmChange, GroupAlarm};
pub(crate) use machine::GroupContext;
pub use machine::Groups;
pub(crate) use zmesh_commands::log::consumers::*;

#[cfg(test)]
mod tests;
