//! The write-ahead log (WAL) and Raft consensus of zmesh. Nothing here uses the network.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

pub mod __private;
pub mod consensus;
#[allow(missing_docs, reason = "not exported by `zmesh`")]
pub mod cow;
pub mod wal;

use zmesh_base::{feature, id, member, time};
