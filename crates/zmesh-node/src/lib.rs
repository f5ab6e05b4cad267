//! The zmesh node: messaging, publish/subscribe, and clients of the store and the log.
//!
//! The `client`s of the data import the `mesh`, and never the other way round. The other modules use
//! both: a subscription can replay a topic, and the access policy is in the store. All share a crate
//! because `Node` has released methods that name their types.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

pub mod __private;
pub mod access;
mod client;
pub mod join;
mod mesh;
mod nats_streams;
mod pending;
pub mod publish;
mod redis_clients;
mod start;
pub mod status;

#[cfg(feature = "document")]
pub use client::document;
pub use client::{backup, jobs, kv, log, replica, service};
pub(crate) use client::{copy_request, cut_clients, mirror};
pub(crate) use mesh::guard;
pub use mesh::{call, node, site};
use zmesh_base::{error, feature, id, member, memory, time};
use zmesh_protocol::{codec, link, protocol};
#[cfg(feature = "replica")]
use zmesh_storage::{consensus, wal};
use zmesh_transport::{keys, transport};
