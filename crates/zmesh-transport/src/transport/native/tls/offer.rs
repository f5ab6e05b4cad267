//! The TLS key of one connection, and the configuration that accepts only the peer's.

use std::net::Ipv4Addr;
use std::sync::{Arc, LazyLock};

use ring::rand::SystemRandom;
use ring::signature::Ed25519KeyPair;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption, UnbufferedClientConnection};
use rustls::crypto::ring::{cipher_suite, sign};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{
    AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage, UnbufferedServerConnection,
};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme,
};

use super::session::{Session, TlsSide};
use super::{Failure, TlsEnd};

/// An end without AES instructions offers only ChaCha20, which is then the faster cipher.
pub(super) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let aes =
        zmesh_base::platform::cpu::has_aes().then_some(cipher_suite::TLS13_AES_128_GCM_SHA256);
    let cipher_suites = aes.into_iter().chain([cipher_suite::TLS13_CHACHA20_POLY1305_SHA256]);
    #[expect(
        deprecated,
        reason = "CURVE, which authenticates the link, is not post-quantum either"
    )]
    let defaults = rustls::crypto::ring::default_provider();
    Arc::new(CryptoProvider { cipher_suites: cipher_suites.collect(), ..defaults })
});

/// A key pair for one TLS connection.
#[derive(Debug)]
pub(crate) struct TlsKeys(Arc<CertifiedKey>);

impl TlsKeys {
    /// A new key pair; `None` if the system's random number generator fails.
    pub(crate) fn generate() -> Option<Self> {
        let secret = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).ok()?;
        let secret = sign::any_eddsa_type(&secret.as_ref().into()).ok()?;
        let public = CertificateDer::from(secret.public_key()?.to_vec());
        Some(Self(Arc::new(CertifiedKey::new(vec![public], secret))))
    }

    /// The public key, as a DER `SubjectPublicKeyInfo`.
    pub(crate) fn key(&self) -> &[u8] {
        &self.0.cert[0]
    }

    /// Starts a session with the owner of `peer_key`.
    pub(crate) fn accept(self, end: TlsEnd, peer_key: &[u8]) -> Result<Session, Failure> {
        self.accept_with(Arc::clone(&PROVIDER), end, peer_key)
    }

    pub(super) fn accept_with(
        self,
        provider: Arc<CryptoProvider>,
        end: TlsEnd,
        peer_key: &[u8],
    ) -> Result<Session, Failure> {
        let pinned = Arc::new(PinnedKey(peer_key.to_vec()));
        Ok(Session::new(match end {
            TlsEnd::Client => {
                let ours = AlwaysResolvesClientRawPublicKeys::new(self.0);
                let mut config = ClientConfig::builder_with_provider(provider)
                    .with_protocol_versions(&[&TLS13])?
                    .dangerous()
                    .with_custom_certificate_verifier(pinned)
                    .with_client_cert_resolver(Arc::new(ours));
                config.resumption = Resumption::disabled();
                // An address is neither sent nor verified.
                let name = ServerName::from(Ipv4Addr::UNSPECIFIED);
                TlsSide::Client(UnbufferedClientConnection::new(Arc::new(config), name)?)
            }
            TlsEnd::Server => {
                let ours = AlwaysResolvesServerRawPublicKeys::new(self.0);
                let mut config = ServerConfig::builder_with_provider(provider)
                    .with_protocol_versions(&[&TLS13])?
                    .with_client_cert_verifier(pinned)
                    .with_cert_resolver(Arc::new(ours));
                config.session_storage = Arc::new(NoServerSessionStorage {});
                config.send_tls13_tickets = 0;
                TlsSide::Server(UnbufferedServerConnection::new(Arc::new(config))?)
            }
        }))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self(error.to_string())
    }
}

/// Accepts exactly one raw public key.
#[derive(Debug)]
struct PinnedKey(Vec<u8>);

impl PinnedKey {
    fn check_key(&self, key: &[u8]) -> Result<(), Error> {
        if key == self.0 {
            Ok(())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }

    fn check_signature(
        &self,
        message: &[u8],
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = SubjectPublicKeyInfoDer::from(&self.0[..]);
        let algorithms = &PROVIDER.signature_verification_algorithms;
        verify_tls13_signature_with_raw_key(message, &key, signature, algorithms)
    }
}

/// The methods that the verifiers of clients and of servers have in common.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("TLS 1.2 is not offered".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            _: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.check_signature(message, signature)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for PinnedKey {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check_key(key).map(|()| ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for PinnedKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check_key(key).map(|()| ClientCertVerified::assertion())
    }

    verify_signatures!();
}
