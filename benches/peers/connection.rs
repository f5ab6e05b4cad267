//! Connections to local servers, with or without TLS 1.3, and the certificate of those servers.

use std::process::Command;
use std::sync::Arc;

use tempfile::TempDir;
use tokio::io::{AsyncBufRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
#[expect(deprecated, reason = "the ports of zmesh use the same provider")]
use tokio_rustls::rustls::crypto::ring::default_provider;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

pub(crate) const HOST: &str = "127.0.0.1";
/// The password of Redis clients and the token of NATS clients.
pub(crate) const SECRET: &str = "secret-of-the-benchmark";
/// Holds the largest message, so that one system call can read it. rustls alone reads 4 KiB.
pub(crate) const BUFFER_BYTES: usize = 1 << 16;

pub(crate) type Connection = Box<dyn Stream>;

pub(crate) trait Stream: AsyncBufRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncBufRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A self-signed certificate, which all servers present and everybody trusts.
#[derive(Clone)]
pub(crate) struct Certificate {
    dir: Arc<TempDir>,
    client: ClientConfig,
}

impl Certificate {
    /// Generates a certificate with `openssl`.
    pub(crate) fn generate() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let arguments = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=peers \
             -addext subjectAltName=IP:{HOST} -addext basicConstraints=CA:FALSE \
             -out cert -keyout key"
        );
        let output = Command::new("openssl").args(arguments.split(' ')).current_dir(&dir).output();
        let output = output.unwrap();
        assert!(output.status.success(), "openssl: {}", String::from_utf8_lossy(&output.stderr));
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(dir.path().join("cert")).unwrap()).unwrap();
        #[expect(deprecated, reason = "the ports of zmesh use the same provider")]
        let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
        let builder = builder.with_protocol_versions(&[&TLS13]).unwrap();
        let client = builder.with_root_certificates(roots).with_no_client_auth();
        Self { dir: Arc::new(dir), client }
    }

    /// The paths of the certificate and of its private key.
    pub(crate) fn files(&self) -> [String; 2] {
        ["cert", "key"].map(|name| self.dir.path().join(name).display().to_string())
    }
}

/// A server's port for clients.
#[derive(Clone)]
pub(crate) struct Endpoint {
    port: u16,
    tls: Option<Certificate>,
}

impl Endpoint {
    pub(crate) fn new(port: u16, tls: Option<&Certificate>) -> Self {
        Self { port, tls: tls.cloned() }
    }

    /// Opens a TCP connection. Returns `None` if nothing is listening.
    pub(crate) async fn dial(&self) -> Option<Connection> {
        let stream = TcpStream::connect((HOST, self.port)).await.ok()?;
        stream.set_nodelay(true).unwrap();
        Some(Box::new(BufReader::with_capacity(BUFFER_BYTES, stream)))
    }

    /// Starts TLS if the server uses it, and offers `protocol` (ALPN).
    pub(crate) async fn secure(
        &self,
        connection: Connection,
        protocol: Option<&[u8]>,
    ) -> Option<Connection> {
        let Some(tls) = &self.tls else { return Some(connection) };
        let mut config = tls.client.clone();
        config.alpn_protocols.extend(protocol.map(<[u8]>::to_vec));
        let connector = TlsConnector::from(Arc::new(config));
        Some(Box::new(connector.connect(HOST.try_into().unwrap(), connection).await.ok()?))
    }
}

/// Writes and flushes `bytes`. Returns `None` if the connection is closed.
pub(crate) async fn send(writer: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> Option<()> {
    writer.write_all(bytes).await.ok()?;
    writer.flush().await.ok()
}
