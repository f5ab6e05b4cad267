//! The zmesh wire protocol and the state machines of a link. Nothing here does I/O.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

// Derived code names this crate.
extern crate self as zmesh_protocol;

pub mod access;
#[allow(missing_docs, clippy::missing_errors_doc, reason = "not exported by `zmesh`")]
pub mod codec;
pub mod join;
pub mod link;
pub mod protocol;
pub mod replica;

use zmesh_base::{id, time};
use zmesh_transport::{keys, transport};
