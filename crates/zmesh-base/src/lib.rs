//! Definitions shared by all zmesh crates: identifiers, error codes, time and platform code.
//!
//! This is an internal layer. Use the `zmesh` crate, which re-exports the public API.

pub mod account;
pub mod backoff;
pub mod buffers;
pub mod error;
pub mod feature;
pub mod future;
pub mod id;
pub mod limit;
pub mod member;
pub mod memory;
pub mod mutant;
#[cfg(feature = "origin")]
pub mod origin;
pub mod pending;
pub mod platform;
pub mod polling;
pub mod small;
pub mod text;
pub mod tier;
pub mod time;
pub mod timestamp;
pub mod watch;

pub use error::{Effect, ErrorCode};
pub use id::{Incarnation, InvalidNodeId, NODE_ID_BYTES_MAX, NodeId, RequestId};
pub use small::{SmallMap, SmallSet};
pub use time::{Clock, Time, Wall, earliest};
pub use zmesh_derive::{erased, internals};
