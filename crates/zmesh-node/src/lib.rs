//! The zmesh node: messaging, publish/subscribe, and clients of the store and the log.
//!
//! The `client`s of the data import the `mesh`, and never the other way round. The other modules use
//! both: a subscription can replay a topic, and the access policy is in the store. All share a crate
//! because `Node` has released methods that name their types.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

pub mod __private;
pub mod access;
pub mod join;
mod nats_streams;
pub mod publish;
mod redis_clients;
mod start;
pub mod status;
