//! The clients of the store, the log, jobs and documents, as any node uses them.
//!
//! A client turns each operation into a request to the leader. [`replica`] has what all clients share:
//! finding the leader, sessions, and retries. The commands are defined in `zmesh-commands`, served
//! by `zmesh-member`, and applied by `zmesh-store` and `zmesh-log`.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

pub mod backup;
pub mod copy_request;
pub mod cut_clients;
#[cfg(feature = "document")]
pub mod document;
pub mod internals;
pub mod jobs;
pub mod kv;
pub mod log;
pub mod mirror;
pub(crate) mod paged;
pub mod replica;
pub mod service;
