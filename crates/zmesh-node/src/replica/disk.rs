//! A replica's persistent state: the WAL with its metadata, the snapshots, and small marker files.
//!
//! [`Store`](store::Store) does the writing; each of the other modules reads, verifies, repairs or
//! records one thing.

mod condemned;
mod error;
pub(super) mod promise;
pub(super) mod recover;
pub(super) mod repair;
pub(super) mod scrub;
pub(super) mod snapshot;
pub(super) mod store;
pub(super) mod unsynced_mark;
pub(super) mod verify;
mod worker;
pub(super) mod writer;

pub use self::error::StoreError;
