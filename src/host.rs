//! The replicas that one node runs: the key-value store and the log's Raft groups.
//!
//! Each replica has its own subdirectory in the node's data directory:
//!
//! ```text
//! DATA_DIR/log-groups   the number of Raft groups of the log, as text
//! DATA_DIR/node.policy  the last copy of the access policy, if there is one
//! DATA_DIR/kv/          the store
//! DATA_DIR/log0/ ...    the log's Raft groups
//! ```
//!
//! The number of Raft groups is recorded when the directory is created, and announced to other
//! nodes. A topic belongs to the Raft group selected by a hash of its name modulo this number, so a
//! different number would route it to the wrong one.
//!
//! Invariant: no replica starts in a directory that was created for a different number of Raft
//! groups.

pub use zmesh_server::host::{Host, HostError};
