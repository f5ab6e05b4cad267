//! Shell: A port's TLS certificate, reloaded periodically to pick up renewals.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_rustls::TlsAcceptor;
#[expect(deprecated, reason = "mesh links are not post-quantum secure either")]
use tokio_rustls::rustls::crypto::ring::default_provider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{self, ServerConfig};

use crate::time::{Clock, Time};

/// How long the certificate is cached.
const AGE_MAX: Duration = Duration::from_secs(60);
/// The timeout for the TLS handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The application protocols that a port offers in the handshake (ALPN).
type Protocols = &'static [&'static [u8]];

/// A certificate and its private key.
pub(crate) struct Certificate {
    files: (PathBuf, PathBuf),
    protocols: Protocols,
    clock: Clock,
    cached: Mutex<(Time, TlsAcceptor)>,
}

impl Certificate {
    /// Loads the certificate file and the key file.
    pub(crate) fn open(
        files: (PathBuf, PathBuf),
        protocols: Protocols,
        clock: Clock,
    ) -> Result<Self, io::Error> {
        let cached = Mutex::new((clock.now(), read(&files.0, &files.1, protocols)?));
        Ok(Self { files, protocols, clock, cached })
    }

    /// Returns an acceptor for the current certificate, or for the last valid one if reloading
    /// fails.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        let mut cached = self.cached.lock();
        let now = self.clock.now();
        if now.saturating_since(cached.0) >= AGE_MAX {
            cached.0 = now;
            match read(&self.files.0, &self.files.1, self.protocols) {
                Ok(acceptor) => cached.1 = acceptor,
                Err(error) => {
                    tracing::warn!(%error, "cannot reload the TLS certificate; keeping the previous one")
                }
            }
        }
        cached.1.clone()
    }
}

fn read(cert: &Path, key: &Path, protocols: Protocols) -> Result<TlsAcceptor, io::Error> {
    let file_error = |path: &Path, error: &dyn std::fmt::Display| {
        io::Error::other(format!("{}: {error}", path.display()))
    };
    let chain = CertificateDer::pem_file_iter(cert).and_then(Iterator::collect);
    let chain: Vec<_> = chain.map_err(|error| file_error(cert, &error))?;
    if chain.is_empty() {
        return Err(file_error(cert, &"contains no PEM certificate"));
    }
    let secret = PrivateKeyDer::from_pem_file(key).map_err(|error| file_error(key, &error))?;
    #[expect(deprecated, reason = "mesh links are not post-quantum secure either")]
    let provider = Arc::new(default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error: rustls::Error| file_error(cert, &error))?
        .with_no_client_auth()
        .with_single_cert(chain, secret);
    let mut config = config.map_err(|error| file_error(cert, &error))?;
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    Ok(TlsAcceptor::from(Arc::new(config)))
}
