//! The bytes that nodes exchange. A [`frame`] has one or more [`envelope`]s. Each carries a request, a
//! reply, a tick, or a [`system`] message such as the [`handshake`] or a ping.
//!
//! Pure. `docs/internals/wire.md` describes the bytes for other languages.

pub mod entry;
pub mod envelope;
pub mod frame;
pub mod handshake;
pub mod part;
pub mod system;
