//! The state machines of the zmesh store and log, and the code that hosts, dumps and mirrors them.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

pub mod backup;
mod copies;
mod digest;
pub mod dump;
mod feed_repair;
pub mod host;
pub mod kv;
pub mod log;
pub mod mirror;
pub mod mutant;
mod policy_copy;
mod relay;
mod restriction;
mod scheduler;
pub mod serve;
#[cfg(feature = "testing")]
pub mod testing;

use zmesh_base::{error, id, text};
use zmesh_node::{node, replica, service};
use zmesh_protocol::{codec, protocol};
use zmesh_storage::{cow, wal};
#[cfg(feature = "testing")]
use {zmesh_protocol::link, zmesh_transport::transport};
