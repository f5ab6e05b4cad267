//! Internals that other crates of the workspace need. They are no API, and may change at any time.

#[cfg(feature = "replica")]
pub use crate::replica::leader_task::{Leader, LeaderTask, TaskError, spawn_leader_task};
