//! What a node reports about the access policy.
//!
//! Pure apart from querying the node, which answers from memory.

use serde::{Deserialize, Serialize};
use zmesh_mesh::internals::*;

use crate::Node;

/// The access policy that a node applies.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PolicyStatus {
    /// Its revision; 0 if the node has none.
    pub revision: u64,
    /// Whether the node limits clients to what the policy allows.
    pub enforced: bool,
    /// Whether the node refuses clients because it has not received the policy yet.
    pub pending: bool,
    /// The number of operations that the node has denied since it started.
    pub denied: u64,
}

impl PolicyStatus {
    /// The status of a node in this process.
    pub fn of(node: &Node) -> Self {
        let policy = node.guard().policy();
        Self {
            revision: policy.revision(),
            enforced: policy.is_enforced(),
            pending: policy.is_pending(),
            denied: node.guard().denied_total(),
        }
    }
}
