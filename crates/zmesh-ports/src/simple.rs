//! The simple TCP ports: one for the store and one for a topic. docs/reference/tcp.md specifies
//! both.

pub(crate) mod connection;
pub mod kv;
pub mod log;
pub(crate) mod wire;
