//! Shell: The Redis port. docs/reference/redis.md describes what it supports.
//!
//! A [`session`] reads commands from its [`socket`]. Key commands go to the [`store`] in batches
//! and run on every replica; commands for [`topics`] and [`channels`] go to the log and the mesh;
//! the rest are handled locally.

mod all_clients;
mod channels;
mod clients;
mod decoder;
mod health;
mod info;
mod introspection;
mod notifications;
mod options;
mod outage;
mod port;
mod primary;
mod replicas;
mod request;
mod scalars;
mod scripts;
mod sentinel;
mod session;
mod shared;
mod slow_log;
mod socket;
mod sources;
mod statistics;
mod store;
mod topics;
mod transaction;
mod waiters;

pub use decoder::{Decoder, Scanned};
pub use options::RedisOptions;
pub(crate) use port::Redis;
pub use store::Store;
