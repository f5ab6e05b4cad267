//! What can be asked of the store and the log: tables, types, rights and refusals. Nothing here does I/O.
//!
//! The clients in `zmesh-node` and the state machines in `zmesh-store` and `zmesh-log` share these.
//! `zmesh` re-exports many of the types, so a public method of one is API. What only the workspace
//! needs is a free function.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

pub mod internals;
pub mod kv;
pub mod log;
#[allow(missing_docs, clippy::missing_errors_doc, clippy::missing_panics_doc, reason = "no API")]
pub mod restriction;

use zmesh_base::error;
use zmesh_protocol::codec;
