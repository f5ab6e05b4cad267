//! A replica's persistent state: the WAL with its metadata, the snapshots, and small marker files.
//!
//! [`Store`](store::Store) owns the data directory. The other modules implement snapshots, marker
//! files, verification, repair and recovery.

mod blocking_thread;
mod condemned;
mod error;
pub(super) mod join_mark;
pub(super) mod members;
pub(super) mod promise;
pub(super) mod recover;
pub(super) mod rejoin;
pub(super) mod repair;
pub(super) mod scrub;
pub(super) mod snapshot;
pub(super) mod store;
pub(super) mod unsynced_mark;
pub(super) mod verify;
pub(super) mod writer;

pub use self::error::{StoreError, stop_cause};
