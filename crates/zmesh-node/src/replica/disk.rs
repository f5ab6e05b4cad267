//! What a replica has on disk: the log with its metadata, the snapshots, and small files of notes.
//!
//! [`Store`](store::Store) writes; the other modules each read, check, repair or remember one thing.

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
