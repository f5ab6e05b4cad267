//! The options of a NATS port.
//!
//! Pure.

use std::path::PathBuf;

/// The options of [`Server::nats`](crate::tcp::Server::nats).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// A file with the accepted tokens: one per line, each at least 16 characters long. A client
    /// presents one as its token, or as the password of any user. Without it, every client is
    /// accepted.
    pub token_file: Option<PathBuf>,
    /// The PEM files with the certificate chain and its private key.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// The PEM file of the authorities that must have signed each client's TLS certificate.
    pub client_ca: Option<PathBuf>,
    /// When a port with a certificate starts TLS.
    pub tls_mode: TlsMode,
    /// The `host:port` at which the clients of other nodes may reconnect [default: the listen
    /// address].
    pub advertise: Option<String>,
    /// The maximum size of a message with its headers, in bytes [default: 1 MiB]. It should not
    /// exceed the node's payload limit.
    pub payload_max: usize,
}

/// When a NATS port starts TLS.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum TlsMode {
    /// After its `INFO`. This is the default.
    Required,
    /// Before its `INFO`. Clients must be configured likewise.
    First,
    /// After its `INFO`, if the client does. Other clients are served unencrypted, and need no
    /// certificate.
    Optional,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            token_file: None,
            tls: None,
            client_ca: None,
            tls_mode: TlsMode::Required,
            advertise: None,
            payload_max: 1 << 20,
        }
    }
}
