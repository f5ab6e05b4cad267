//! The zmesh node: messaging, publish/subscribe, replicas, and clients of the store and the log.
//!
//! These share a crate because their public types refer to each other: `Node::subscribe` can replay
//! a topic, and `Kv::local` takes a `Replica`. The state machines are in `zmesh-server`.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

// A wire format is defined in one place, even in a build that has only one of its ends.
#![cfg_attr(not(feature = "replica"), allow(dead_code, unreachable_pub))]

pub mod access;
#[doc(hidden)]
pub mod backup;
pub mod call;
#[cfg(feature = "document")]
pub mod document;
mod guard;
pub mod join;
pub mod kv;
pub mod log;
pub mod node;
mod pending;
pub mod publish;
pub mod replica;
pub mod service;
pub mod site;
mod start;
pub mod status;

use zmesh_base::{error, feature, id, member, memory, time};
use zmesh_protocol::{codec, link, protocol};
#[cfg(feature = "replica")]
use zmesh_storage::{consensus, cow, wal};
use zmesh_transport::{keys, transport};
