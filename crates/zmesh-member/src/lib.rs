//! A replica on the mesh: Raft over ticks, and commands over requests.
//!
//! `zmesh-replica` decides and writes to disk, but knows no node. This crate connects it to one.
//! For a service named `kv`:
//!
//! ```text
//!  client                     leader                         followers
//!    |-- request _kv.command -->|                                |
//!    |                          |-- tick _kv.raft: entries ----->|  append to the WAL, and sync
//!    |                          |<- tick _kv.raft: acknowledged -|
//!    |                          |  a majority has the entry on disk: commit, and apply
//!    |<- reply: the response ---|-- tick _kv.raft: committed --->|  apply
//! ```
//!
//! Raft tolerates lost and repeated messages, so ticks are enough for it. A client needs an answer,
//! so its commands and queries are requests, which a follower forwards to the leader. `service.rs`
//! receives both. Members find each other by their labels (`mesh.rs`), and form their cluster in
//! `bootstrap.rs`. A program holds a [`Replica`].
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

mod access;
mod bootstrap;
mod disk_gauge;
pub mod gate;
mod handle;
pub mod internals;
pub mod leader_task;
mod membership;
mod mesh;
mod placement;
mod rejoin;
mod service;
mod state;
mod superseded;
pub mod task_failures;

pub use bootstrap::new_raft_id;
pub use handle::{Replica, WeakReplica, block_on, replicas_of};
pub use placement::place_replica;
