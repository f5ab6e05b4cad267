//! What the mesh, the clients and the replicas share: payloads, subjects, headers and labels, the
//! access policy, join tokens, and the codec of commands. Nothing here does I/O.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

// Derived code names this crate.
extern crate self as zmesh_protocol;

pub mod access;
#[allow(missing_docs, clippy::missing_errors_doc, reason = "not exported by `zmesh`")]
pub mod codec;
pub mod headers;
pub mod internals;
pub mod join;
pub mod json;
pub mod labels;
pub mod pattern;
pub mod payload;
pub mod rate;
pub mod replica;
pub mod stored;
pub mod subject;
pub mod value;
