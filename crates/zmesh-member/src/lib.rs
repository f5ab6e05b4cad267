//! A replica on this node: connects the driver of `zmesh-replica` to the mesh, and serves clients.
//!
//! The parent module exports everything that is public here.

mod admission;
mod bootstrap;
mod disk_gauge;
pub mod gate;
mod handle;
pub mod leader_task;
mod members;
mod mesh;
mod placement;
mod rejoin;
mod service;
mod state;
mod successor;
mod task_failures;

pub use bootstrap::new_raft_id;
#[doc(hidden)]
pub use handle::WeakReplica;
pub use handle::{Replica, block_on};
