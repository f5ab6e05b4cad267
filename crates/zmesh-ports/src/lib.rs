//! The ports through which programs without a zmesh node connect: HTTP, Redis and plain TCP.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

#![cfg(any(feature = "http", feature = "tcp"))]

#[cfg(feature = "http")]
pub mod gateway;
mod listen;
#[cfg_attr(
    not(feature = "tcp"),
    expect(dead_code, reason = "the gateway has its own constructors")
)]
mod problem;
#[cfg(feature = "tcp")]
pub mod tcp;

use zmesh_base::{error, text, time};
use zmesh_node::{node, publish, replica};
use zmesh_protocol::protocol;
use zmesh_server::{host, kv, log};
use zmesh_transport::transport;
#[cfg(feature = "http")]
use {
    zmesh_base::id, zmesh_node::service, zmesh_node::status, zmesh_server::mirror,
    zmesh_storage::wal,
};
