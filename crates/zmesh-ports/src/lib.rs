//! The ports through which programs without a zmesh node connect: HTTP, Redis and plain TCP.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

#![cfg(any(feature = "http", feature = "tcp"))]

#[cfg(feature = "http")]
pub mod http;
mod port;
#[cfg(feature = "tcp")]
mod redis;
#[cfg(feature = "tcp")]
mod simple;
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
