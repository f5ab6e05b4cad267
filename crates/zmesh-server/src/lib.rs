//! A member of a zmesh cluster: it hosts the store and the log, connects them, and copies them.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

pub mod backup;
mod copies;
pub mod dump;
mod feed_repair;
pub mod host;
pub mod kv;
pub mod log;
pub mod mirror;
pub mod mutant;
mod policy_copy;
mod relay;
mod scheduler;
pub mod serve;
mod subjects;
#[cfg(feature = "testing")]
pub mod testing;

use zmesh_base::{error, id, text};
use zmesh_node::{node, replica, service};
use zmesh_protocol::{codec, protocol};
use zmesh_storage::wal;
#[cfg(feature = "testing")]
use {zmesh_protocol::link, zmesh_transport::transport};
