//! Internals that other crates of the workspace need. They are no API, and may change at any time.

#[cfg(feature = "replica")]
pub use crate::replica::leader_task::{Leader, LeaderTask, TaskError, spawn_leader_task};

/// The account of a node's replicated state.
pub fn state_account(node: &crate::node::Node) -> &zmesh_base::account::StateAccount {
    &node.memory().state
}

/// A handle whose edits may fill the store as far as a running cluster can.
pub fn restoring(kv: &crate::kv::Kv) -> crate::kv::Kv {
    kv.restoring()
}
