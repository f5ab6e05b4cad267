//! The clients of the store and the log, and what is built on them.
//!
//! [`replica`] has what they share: finding the leader, sessions and retries. The commands are in
//! `zmesh-commands`, and the state machines in `zmesh-store` and `zmesh-log`.

pub mod backup;
pub mod copy_request;
pub mod cut_clients;
#[cfg(feature = "document")]
pub mod document;
pub mod jobs;
pub mod kv;
pub mod log;
pub mod mirror;
pub(crate) mod paged;
pub mod replica;
pub mod service;
