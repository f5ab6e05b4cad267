//! The zmesh node: messaging, publish/subscribe, and clients of the store and the log.
//!
//! These share a crate because their public types refer to each other: `Node::subscribe` can replay
//! a topic, and `Log::local` takes a `Replica`, the handle that runs `zmesh-replica` on a node. The
//! state machines are in `zmesh-server`.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

pub mod __private;
pub mod access;
pub mod backup;
pub mod call;
mod copy_request;
mod cut_clients;
#[cfg(feature = "document")]
pub mod document;
mod guard;
pub mod jobs;
pub mod join;
pub mod kv;
pub mod log;
mod mirror;
pub mod node;
mod pending;
pub mod publish;
mod redis_clients;
pub mod replica;
pub mod service;
pub mod site;
mod start;
pub mod status;

use zmesh_base::{error, feature, id, member, memory, time};
use zmesh_protocol::{codec, link, protocol};
#[cfg(feature = "replica")]
use zmesh_storage::{consensus, wal};
use zmesh_transport::{keys, transport};
