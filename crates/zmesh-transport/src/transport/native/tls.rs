//! TLS 1.3 for a link whose ends both offer it. With AES instructions it is several times faster
//! than CURVE, and it encrypts a batch of small messages as one record.
//!
//! ```text
//! dialer                                                  listener
//!   CURVE INITIATE   with the dialer's TLS key      ---->
//!   <---- CURVE READY   with the listener's TLS key
//!   TLS handshake, in which each end proves its TLS key
//!   unencrypted ZMTP frames inside TLS records, both ways
//! ```
//!
//! CURVE authenticates the nodes, and with them the TLS keys, which are raw public keys (RFC 7250).
//! Nobody on the path can therefore replace or remove an offer. Each connection has its own TLS
//! keys, so that a peer cannot splice one connection into another by offering somebody else's.
//!
//! Pure, except for generating random keys: bytes go in and out through buffers.

#[cfg(not(feature = "tls"))]
mod absent;
#[cfg(feature = "tls")]
mod offer;
#[cfg(feature = "tls")]
mod session;

#[cfg(not(feature = "tls"))]
pub(super) use absent::{Session, TlsKeys};
#[cfg(feature = "tls")]
pub(super) use {offer::TlsKeys, session::Session};

/// The end of a TLS connection. The dialer is the client.
#[derive(Clone, Copy, Debug)]
pub(super) enum TlsEnd {
    Client,
    Server,
}

/// A TLS failure, after which nothing from the peer can be trusted.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("TLS failed: {0}")]
pub(super) struct Failure(String);

#[cfg(test)]
#[cfg(feature = "tls")]
mod tests;
