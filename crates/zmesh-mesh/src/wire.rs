//! The node-to-node protocol: frames, envelopes, payloads, in-flight requests and handler routing.
//!
//! Pure throughout. `docs/internals/wire.md` describes the bytes for other languages.

pub mod envelope;
pub mod frame;
pub mod handlers;
pub mod handshake;
pub mod headers;
pub mod labels;
pub mod json;
#[doc(hidden)]
pub mod part;
pub mod payload;
pub mod requests;
pub mod stored;
pub mod system;
pub mod value;

/// What jobs and the Python binding need. This is no API: any release may change it.
#[doc(hidden)]
pub mod __private {
    pub use super::json::marks::{find_typed_text, mark_json};
    pub use super::payload::typed_text::TypedText;
}
