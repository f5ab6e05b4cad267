//! The node-to-node protocol: frames, envelopes, payloads, in-flight requests and handler routing.
//!
//! Pure throughout. `docs/internals/wire.md` describes the bytes for other languages.

pub mod envelope;
pub mod frame;
pub mod handshake;
#[doc(hidden)]
pub mod part;
pub mod system;
