//! Shell: A port's TLS certificate, reloaded periodically to pick up renewals.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
#[expect(deprecated, reason = "mesh links are not post-quantum secure either")]
use tokio_rustls::rustls::crypto::ring::default_provider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{self, RootCertStore, ServerConfig};

use super::grace::{WAIT_GRACE, cut_off};
use crate::time::{Clock, Time};

/// How long the certificate is cached.
const AGE_MAX: Duration = Duration::from_secs(60);
/// The timeout for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// What a port offers and demands in the handshake, apart from its certificate.
#[derive(Debug, Default)]
pub(crate) struct Terms {
    /// The application protocols (ALPN).
    pub(crate) protocols: &'static [&'static [u8]],
    /// The PEM file of the authorities that must have signed each client's certificate.
    pub(crate) client_ca: Option<PathBuf>,
}

/// A certificate and its private key.
pub(crate) struct Certificate {
    files: (PathBuf, PathBuf),
    terms: Terms,
    clock: Clock,
    cached: Mutex<(Time, TlsAcceptor)>,
}

impl Certificate {
    /// Loads the certificate file and the key file.
    pub(crate) fn open(
        files: (PathBuf, PathBuf),
        terms: Terms,
        clock: Clock,
    ) -> Result<Self, io::Error> {
        let cached = Mutex::new((clock.now(), read(&files.0, &files.1, &terms)?));
        Ok(Self { files, terms, clock, cached })
    }

    /// Returns an acceptor for the current certificate, or for the last valid one if reloading
    /// fails.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        let mut cached = self.cached.lock();
        let now = self.clock.now();
        if now.saturating_since(cached.0) >= AGE_MAX {
            cached.0 = now;
            match read(&self.files.0, &self.files.1, &self.terms) {
                Ok(acceptor) => cached.1 = acceptor,
                Err(error) => {
                    tracing::warn!(%error, "cannot reload the TLS certificate; keeping the previous one")
                }
            }
        }
        cached.1.clone()
    }
}

fn read(cert: &Path, key: &Path, terms: &Terms) -> Result<TlsAcceptor, io::Error> {
    let chain = certificates(cert)?;
    let secret = PrivateKeyDer::from_pem_file(key).map_err(|error| file_error(key, &error))?;
    #[expect(deprecated, reason = "mesh links are not post-quantum secure either")]
    let provider = Arc::new(default_provider());
    let clients = match &terms.client_ca {
        None => WebPkiClientVerifier::no_client_auth(),
        Some(path) => {
            let mut roots = RootCertStore::empty();
            for authority in certificates(path)? {
                roots.add(authority).map_err(|error| file_error(path, &error))?;
            }
            WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider))
                .build()
                .map_err(|error| file_error(path, &error))?
        }
    };
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error: rustls::Error| file_error(cert, &error))?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain, secret);
    let mut config = config.map_err(|error| file_error(cert, &error))?;
    config.alpn_protocols = terms.protocols.iter().map(|name| name.to_vec()).collect();
    Ok(TlsAcceptor::from(Arc::new(config)))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, io::Error> {
    let all = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    let all: Vec<_> = all.map_err(|error| file_error(path, &error))?;
    if all.is_empty() { Err(file_error(path, &"contains no PEM certificate")) } else { Ok(all) }
}

fn file_error(path: &Path, error: &dyn std::fmt::Display) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}

/// Runs a step of a handshake, unless the client is too slow or the port stops.
pub(crate) async fn handshake<T>(
    stop: &watch::Receiver<()>,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    tokio::select! {
        done = timeout(HANDSHAKE_TIMEOUT, step) => done?,
        problem = cut_off(stop, WAIT_GRACE) => Err(io::Error::other(problem.message)),
    }
}
