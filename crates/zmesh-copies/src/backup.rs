//! Scheduled backups: dumps that the members write to a directory or to S3, verify and retire.
//!
//! The target is the only record of which backups exist, so nothing is stored in the cluster, and
//! backups work with a full store and at every feature level. A backup has up to three files:
//!
//! ```text
//! NAME.part    a draft: the partial file in a directory, or the id of a multipart upload in S3
//! NAME.jsonl   the dump
//! NAME.json    the manifest, written once the dump has been read back and verified
//! ```
//!
//! Invariant: only a dump with a manifest counts as a backup.
//!
//! Pure.

mod attempt;
mod choice;
mod directory;
mod location;
mod manifest;
mod name;
mod retention;
#[cfg(feature = "s3")]
mod s3;
mod schedule;
mod service;
mod storage;
mod target;
mod worker;

pub use choice::{BackupListing, RestoreChoice, choose};
pub use location::Location;
pub use manifest::Backup;
pub use name::BackupName;
pub use service::{BackupOptions, Backups};
pub use target::BackupTarget;
pub use zmesh_client::backup::{BackupPhase, BackupState, request};
