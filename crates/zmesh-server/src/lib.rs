//! A member of a zmesh cluster: it hosts the store and the log, and connects them.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

mod held_jobs;
pub mod host;
pub mod internals;
pub mod kv;
pub mod log;
pub mod mutant;
mod relay;
mod scheduler;
pub mod serve;
#[cfg(feature = "testing")]
pub mod testing;

use zmesh_base::{error, id, text};
use zmesh_client::{replica, service};
use zmesh_protocol::codec;
use zmesh_storage::wal;
#[cfg(feature = "testing")]
use zmesh_transport::transport;
