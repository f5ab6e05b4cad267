//! The options of a NATS port.
//!
//! Pure.

use std::path::PathBuf;
use std::time::Duration;

use crate::port::Security;
use crate::transport::Address;

/// The options of [`Server::nats`](crate::tcp::Server::nats).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// A file with the accepted tokens: one per line, each at least 16 characters long. A client
    /// presents one as its token, or as the password of any user. With it, every client must
    /// present a token of the file or of an identity in the store.
    pub token_file: Option<PathBuf>,
    /// Whether every client must present a token even without a file.
    pub requires_token: bool,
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
    /// The time between the pings to a client, which start 10 s after it has connected [default: 2
    /// minutes]. A client that leaves two unanswered is disconnected.
    pub ping_interval: Duration,
    /// A further TCP address, on which the port accepts WebSocket connections [default: none].
    pub websocket: Option<Address>,
    /// Like [`advertise`](Self::advertise), for WebSocket clients.
    pub websocket_advertise: Option<String>,
    /// The origins whose web pages may connect, such as `https://app.example`. If clients need a
    /// token, `*` allows any.
    pub origins: Vec<String>,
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

impl Options {
    pub(crate) fn security(&self) -> Security {
        let Self { token_file, requires_token, tls, client_ca, .. } = self.clone();
        Security { token_file, requires_token, tls, client_ca }
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            token_file: None,
            requires_token: false,
            tls: None,
            client_ca: None,
            tls_mode: TlsMode::Required,
            advertise: None,
            payload_max: 1 << 20,
            ping_interval: Duration::from_secs(120),
            websocket: None,
            websocket_advertise: None,
            origins: Vec::new(),
        }
    }
}
