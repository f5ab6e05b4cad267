//! Shell: A port's TLS certificate, which follows its files.
//!
//! The files are read by path, so a swapped symbolic link counts as a change. New contents are used
//! once two successive reads agree, because a half-written chain can be valid PEM.
//!
//! Invariant: a certificate is only ever replaced by one that matches its key.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
#[expect(deprecated, reason = "mesh links are not post-quantum secure either")]
use tokio_rustls::rustls::crypto::ring::default_provider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{self, CertificateError, RootCertStore, ServerConfig};
use zeroize::Zeroizing;
use zmesh_base::time::Wall;

use super::Security;

/// The interval at which the files are read.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// A certificate and its private key.
pub(super) struct Certificate {
    files: Files,
    state: Mutex<State>,
    /// When the current one expires, in seconds since the Unix epoch; 0 if that is unknown.
    pub(super) expiry: Arc<AtomicU64>,
}

struct Files {
    chain: PathBuf,
    key: PathBuf,
    client_ca: Option<PathBuf>,
    /// The application protocols (ALPN).
    protocols: &'static [&'static [u8]],
}

struct State {
    current: Loaded,
    /// The result of the last read, and whether it has been acted on.
    last: Result<TlsContents, String>,
    is_handled: bool,
}

struct Loaded {
    acceptor: TlsAcceptor,
    /// The first expiry in the chain, until it has been reported.
    expiry: Option<UnixTime>,
}

#[derive(Eq, PartialEq)]
struct TlsContents {
    chain: Zeroizing<Vec<u8>>,
    key: Zeroizing<Vec<u8>>,
    client_ca: Zeroizing<Vec<u8>>,
}

impl Certificate {
    /// Loads the certificate that `security` names, if any.
    pub(super) fn open(
        security: &Security,
        protocols: &'static [&'static [u8]],
    ) -> io::Result<Option<Self>> {
        let client_ca = security.client_ca.clone();
        let Some((chain, key)) = security.tls.clone() else {
            let reason = "client certificates require a certificate of the server";
            return if client_ca.is_some() { Err(io::Error::other(reason)) } else { Ok(None) };
        };
        let files = Files { chain, key, client_ca, protocols };
        let contents = files.read().map_err(io::Error::other)?;
        let current = files.parse(&contents).map_err(io::Error::other)?;
        let expiry = Arc::new(AtomicU64::new(current.expiry.map_or(0, |it| it.as_secs())));
        let state = State { current, last: Ok(contents), is_handled: true };
        Ok(Some(Self { files, state: Mutex::new(state), expiry }))
    }

    /// Returns an acceptor for the latest valid certificate.
    pub(super) fn acceptor(&self) -> TlsAcceptor {
        self.state.lock().current.acceptor.clone()
    }

    /// Picks up renewals, and reports an expiry. Open connections keep their session.
    pub(super) async fn follow(self: Arc<Self>, port: &'static str) {
        loop {
            if self.take_expiry(Wall::system().unix_ms()).is_some() {
                let file = self.files.chain.display();
                tracing::warn!(port, %file, "the TLS certificate has expired; replace the file");
            }
            sleep(RELOAD_INTERVAL).await;
            match self.reload() {
                Some(Ok(())) => tracing::info!(port, "reloaded the TLS certificate"),
                Some(Err(error)) => tracing::warn!(
                    port,
                    error,
                    "cannot reload the TLS certificate; keeping the previous one"
                ),
                None => {}
            }
        }
    }

    /// Returns the expiry of each certificate once, when it has passed.
    fn take_expiry(&self, unix_ms: u64) -> Option<UnixTime> {
        self.state.lock().current.expiry.take_if(|expiry| expiry.as_secs() < unix_ms / 1_000)
    }

    /// Reads the files. Returns an outcome once for each change that has settled.
    fn reload(&self) -> Option<Result<(), String>> {
        let read = self.files.read();
        let state = &mut *self.state.lock();
        if read != state.last {
            state.last = read;
            state.is_handled = false;
            return None;
        }
        if std::mem::replace(&mut state.is_handled, true) {
            return None;
        }
        let loaded = read.and_then(|contents| self.files.parse(&contents));
        Some(loaded.map(|loaded| {
            self.expiry.store(loaded.expiry.map_or(0, |it| it.as_secs()), Ordering::Relaxed);
            state.current = loaded;
        }))
    }
}

impl Files {
    fn read(&self) -> Result<TlsContents, String> {
        let chain = read_pem(&self.chain)?;
        let key = read_pem(&self.key)?;
        let client_ca = self.client_ca.as_deref().map(read_pem).transpose()?.unwrap_or_default();
        Ok(TlsContents { chain, key, client_ca })
    }

    fn parse(&self, contents: &TlsContents) -> Result<Loaded, String> {
        let chain = certificates(&self.chain, &contents.chain)?;
        let expiry = chain.iter().filter_map(expiry).min();
        let key = PrivateKeyDer::from_pem_slice(&contents.key);
        let key = key.map_err(|error| file_error(&self.key, &error))?;
        #[expect(deprecated, reason = "mesh links are not post-quantum secure either")]
        let provider = Arc::new(default_provider());
        if provider.key_provider.load_private_key(key.clone_key()).is_err() {
            let reason = "not a supported private key: use RSA, P-256, P-384 or Ed25519";
            return Err(file_error(&self.key, &reason));
        }
        let clients = match &self.client_ca {
            None => WebPkiClientVerifier::no_client_auth(),
            Some(path) => {
                let mut roots = RootCertStore::empty();
                for authority in certificates(path, &contents.client_ca)? {
                    roots.add(authority).map_err(|error| file_error(path, &error))?;
                }
                WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider))
                    .build()
                    .map_err(|error| file_error(path, &error))?
            }
        };
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .and_then(|it| it.with_client_cert_verifier(clients).with_single_cert(chain, key));
        let mut config = config.map_err(|error| {
            let mismatch = format!("does not belong to the key in {}", self.key.display());
            if matches!(error, rustls::Error::InconsistentKeys(_)) {
                file_error(&self.chain, &mismatch)
            } else {
                file_error(&self.chain, &error)
            }
        })?;
        config.alpn_protocols = self.protocols.iter().map(|name| name.to_vec()).collect();
        Ok(Loaded { acceptor: TlsAcceptor::from(Arc::new(config)), expiry })
    }
}

fn read_pem(path: &Path) -> Result<Zeroizing<Vec<u8>>, String> {
    std::fs::read(path).map(zmesh_base::text::pem).map_err(|error| file_error(path, &error))
}

fn certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let all = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
    let all = all.map_err(|error| file_error(path, &error))?;
    if all.is_empty() { Err(file_error(path, &"contains no PEM certificate")) } else { Ok(all) }
}

/// The end of a certificate's validity. rustls reveals it only in the error of a later verification.
fn expiry(certificate: &CertificateDer<'_>) -> Option<UnixTime> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    let roots = RootCertStore::empty();
    let never = UnixTime::since_unix_epoch(Duration::MAX);
    match verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], never, &[]) {
        Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
            not_after,
            ..
        })) => Some(not_after),
        Ok(()) | Err(_) => None,
    }
}

fn file_error(path: &Path, error: &dyn std::fmt::Display) -> String {
    format!("{}: {error}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Valid until 28 December 2026, 07:35:07 UTC.
    const CERTIFICATE: &str = "\
-----BEGIN CERTIFICATE-----
MIIBLDCB36ADAgECAhQcdmHpdvpUwJa7wziMTxKgYERH/DAFBgMrZXAwDDEKMAgG
A1UEAwwBYTAeFw0yNjEyMjcwNzM1MDdaFw0yNjEyMjgwNzM1MDdaMAwxCjAIBgNV
BAMMAWEwKjAFBgMrZXADIQBvSuAfPHDwH2BeEXmilcVTve15rcl2rKmyXmTYw1x7
AqNTMFEwHQYDVR0OBBYEFOZ3N94e4p0Pxvytg030UY27cwonMB8GA1UdIwQYMBaA
FOZ3N94e4p0Pxvytg030UY27cwonMA8GA1UdEwEB/wQFMAMBAf8wBQYDK2VwA0EA
k53hWoMAVgJJSvWNMMscIJj2i+Oyj6bXTO5+URZqNCkiFhsNCb0GeUkR96wRMbQc
o51AgcaIEmo+3do7Uy4LAA==
-----END CERTIFICATE-----";

    #[test]
    fn expiry_is_read_from_the_certificate() {
        let certificate = CertificateDer::from_pem_slice(CERTIFICATE.as_bytes()).unwrap();
        assert_eq!(expiry(&certificate).map(|it| it.as_secs()), Some(1_798_443_307));
    }

    #[test]
    fn pem_files_may_have_byte_order_marks_and_crlf() {
        let pem = "\u{feff}-----BEGIN CERTIFICATE-----\r\nAAAA\r\n-----END CERTIFICATE-----\r\n";
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, pem.repeat(2)).unwrap();
        assert_eq!(certificates(file.path(), &read_pem(file.path()).unwrap()).unwrap().len(), 2);
    }
}
