//! Copies of a cluster's data: dumps, backups, mirrors and standbys, and the cuts that they read.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

pub mod backup;
mod cuts;
pub mod dump;
mod feed_repair;
pub mod internals;
mod kv;
mod levels;
mod log;
pub mod mirror;
pub mod mutant;
mod policy_copy;
#[cfg(feature = "proxy")]
pub mod proxy;
mod subjects;

pub use cuts::CopyService;
pub use dump::import::unfinished_restores;
use zmesh_base::{error, id};
use zmesh_client::{replica, service};
pub use zmesh_log::scope;
use zmesh_protocol::codec;

/// The error for a row of the store that cannot be decoded. A copy that omits data is worse than one
/// that fails.
fn undecodable(row: &[u8]) -> kv::Error {
    let message = format!(
        "the store's row {} cannot be decoded; check the members with `zmesh check`",
        row.escape_ascii()
    );
    replica::ClientError::Refused { code: error::ErrorCode::Corrupt, message }.into()
}
