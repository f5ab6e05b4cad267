//! Copies of a cluster's data: dumps, backups, mirrors and standbys, and the cuts that they read.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

pub mod backup;
mod cuts;
pub mod dump;
mod feed_repair;
mod kv;
mod log;
pub mod mirror;
pub mod mutant;
mod policy_copy;
mod subjects;

pub use cuts::CopyService;
use zmesh_base::{error, id};
pub use zmesh_log::scope;
use zmesh_node::{node, replica, service};
use zmesh_protocol::{codec, protocol};
