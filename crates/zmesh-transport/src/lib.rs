//! The ZeroMQ transports of zmesh, and the keys that secure them.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

pub mod __private;
pub mod internals;
pub mod keys;
pub mod transport;

use zmesh_base::{id, text, time};
