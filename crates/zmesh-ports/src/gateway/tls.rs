//! Shell: The certificate of the gateway. It is read again now and then, since certificates are renewed.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio_rustls::TlsAcceptor;
#[expect(deprecated, reason = "the links of the mesh are no safer from quantum computers")]
use tokio_rustls::rustls::crypto::ring::default_provider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{self, ServerConfig};

use crate::time::{Clock, Time};

/// How old the certificate in memory may be.
const AGE_MAX: Duration = Duration::from_secs(60);

/// A certificate with its key.
pub(super) struct Certificate {
    files: (PathBuf, PathBuf),
    clock: Clock,
    known: Mutex<(Time, TlsAcceptor)>,
}

impl Certificate {
    /// Reads the files with the certificate and the key.
    pub(super) fn open(files: (PathBuf, PathBuf), clock: Clock) -> Result<Self, io::Error> {
        let known = Mutex::new((clock.now(), read(&files.0, &files.1)?));
        Ok(Self { files, clock, known })
    }

    /// What takes connections with the present certificate. If the files are wrong, with the last good one.
    pub(super) fn acceptor(&self) -> TlsAcceptor {
        let mut known = self.known.lock();
        let now = self.clock.now();
        if now.saturating_since(known.0) >= AGE_MAX {
            known.0 = now;
            match read(&self.files.0, &self.files.1) {
                Ok(acceptor) => known.1 = acceptor,
                Err(error) => tracing::warn!(%error, "HTTP goes on with the certificate it has"),
            }
        }
        known.1.clone()
    }
}

fn read(cert: &Path, key: &Path) -> Result<TlsAcceptor, io::Error> {
    let wrong = |path: &Path, error: &dyn std::fmt::Display| {
        io::Error::other(format!("{}: {error}", path.display()))
    };
    let chain = CertificateDer::pem_file_iter(cert).and_then(Iterator::collect);
    let chain: Vec<_> = chain.map_err(|error| wrong(cert, &error))?;
    if chain.is_empty() {
        return Err(wrong(cert, &"has no certificate in PEM"));
    }
    let secret = PrivateKeyDer::from_pem_file(key).map_err(|error| wrong(key, &error))?;
    #[expect(deprecated, reason = "as above")]
    let provider = Arc::new(default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error: rustls::Error| wrong(cert, &error))?
        .with_no_client_auth()
        .with_single_cert(chain, secret);
    let mut config = config.map_err(|error| wrong(cert, &error))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}
