//! How a port authenticates its clients and encrypts their connections.
//!
//! Pure.

use std::path::PathBuf;

/// The tokens and the TLS certificate of a port. The default has neither.
///
/// A running port follows changes of all these files.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Security {
    /// A file with accepted tokens: one per line, each at least 16 characters long. With it, every
    /// client must present a token of the file or of an identity in the store.
    pub token_file: Option<PathBuf>,
    /// Whether every client must present a token even without a file, so that only the identities
    /// in the store get in.
    pub requires_token: bool,
    /// The PEM files with the certificate chain and its private key.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// The PEM file of the authorities that must have signed each client's TLS certificate.
    pub client_ca: Option<PathBuf>,
}

impl Security {
    /// Returns whether clients must present a token.
    pub(crate) fn needs_token(&self) -> bool {
        self.requires_token || self.token_file.is_some()
    }
}
