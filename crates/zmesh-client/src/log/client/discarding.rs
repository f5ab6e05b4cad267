//! The commands that can discard unprocessed jobs.

use zmesh_commands::log::{QueueOptions, Start, TopicOptions};

/// A command that can discard unprocessed jobs.
#[derive(Clone, Debug)]
pub enum Discarding {
    /// `Topic::configure`.
    Configure(TopicOptions),
    /// `Topic::configure_queue`.
    ConfigureQueue(QueueOptions),
    /// `Topic::delete`.
    Delete,
    /// The deletion of this consumer group.
    DeleteGroup(String),
    /// A move of this consumer group.
    MoveGroup(String, Start),
    /// `Topic::trim`.
    Trim(u64),
}
