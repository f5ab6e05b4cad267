//! The ports through which programs without a zmesh node connect: HTTP, Redis and plain TCP.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

#![cfg(any(feature = "http", feature = "tcp"))]

#[cfg(feature = "http")]
pub mod http;
#[cfg(feature = "tcp")]
#[cfg_attr(not(feature = "http"), allow(dead_code, reason = "only HTTP reads its monitoring"))]
mod nats;
#[cfg_attr(
    not(all(feature = "http", feature = "tcp")),
    allow(dead_code, unreachable_pub, reason = "no port uses all of it")
)]
mod port;
#[cfg(feature = "tcp")]
mod redis;
#[cfg(feature = "tcp")]
mod simple;
#[cfg(feature = "tcp")]
pub mod tcp;
#[cfg(feature = "tcp")]
mod zeromq;

pub use port::listen::Listening;
use zmesh_base::{error, id, memory, text, time};
use zmesh_client::replica;
#[cfg(feature = "http")]
use zmesh_client::service;
#[cfg(feature = "http")]
use zmesh_copies::mirror;
#[cfg(feature = "tcp")]
use zmesh_mesh::call;
#[cfg(feature = "http")]
use zmesh_node::status;
use zmesh_node::{access, publish};
use zmesh_protocol::codec;
use zmesh_server::{host, kv, log};
#[cfg(feature = "http")]
use zmesh_storage::wal;
use zmesh_transport::{keys, transport};
