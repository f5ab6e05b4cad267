//! Shell: A client's byte stream, in plaintext or in TLS, and possibly in frames.
//!
//! Every protocol reads and writes through this type, so none has TLS code of its own.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;
use zmesh_base::limit::{PORT_WRITE_TIMEOUT, STOP_WAIT_GRACE, TLS_HANDSHAKE_TIMEOUT};

use super::grace::cut_off;
use super::tls::Certificate;
use super::write_timeout::WriteTimeout;

/// The first byte of a TLS handshake.
const HANDSHAKE_RECORD: u8 = 0x16;

/// A client's stream. Writes fail if the client reads nothing for [`PORT_WRITE_TIMEOUT`].
pub(crate) struct ClientStream {
    layer: Layer,
    certificate: Option<Arc<Certificate>>,
    address: SocketAddr,
    /// The number of the port's [endpoint](super::listen::Endpoint) that has the connection.
    pub(crate) endpoint: usize,
}

/// A protocol that carries a byte stream over another.
pub(crate) trait Framing: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

enum Layer {
    /// A handshake is in progress, or has failed.
    Closed,
    Framed(Box<dyn Framing>),
    Plain(WriteTimeout<TcpStream>),
    Tls(Box<TlsStream<WriteTimeout<TcpStream>>>),
}

impl ClientStream {
    pub(super) fn new(
        stream: TcpStream,
        address: SocketAddr,
        certificate: Option<Arc<Certificate>>,
    ) -> Self {
        let layer = Layer::Plain(WriteTimeout::new(stream, PORT_WRITE_TIMEOUT));
        Self { layer, certificate, address, endpoint: 0 }
    }

    /// A plaintext stream that the port has dialed.
    pub(crate) fn dialed(stream: TcpStream) -> io::Result<Self> {
        let address = stream.peer_addr()?;
        Ok(Self::new(stream, address, None))
    }

    /// From now on, reads and writes through a framing of the present stream.
    pub(crate) fn frame(&mut self, framing: impl FnOnce(Self) -> Box<dyn Framing>) {
        let layer = std::mem::replace(&mut self.layer, Layer::Closed);
        self.layer = Layer::Framed(framing(Self { layer, certificate: None, ..*self }));
    }

    /// Runs the TLS handshake, if the port has a certificate and TLS has not started yet. After an
    /// error, the stream is closed.
    pub(crate) async fn start_tls(&mut self, stop: &watch::Receiver<()>) -> io::Result<()> {
        let Some(certificate) = &self.certificate else { return Ok(()) };
        self.layer = match std::mem::replace(&mut self.layer, Layer::Closed) {
            Layer::Plain(plain) => {
                // Boxed, or every connection would hold the memory of a handshake.
                let accept = Box::pin(certificate.acceptor().accept(plain));
                Layer::Tls(Box::new(handshake(stop, accept).await?))
            }
            layer @ (Layer::Closed | Layer::Framed(_) | Layer::Tls(_)) => layer,
        };
        Ok(())
    }

    /// Waits for the client's first byte, and returns whether it begins a TLS handshake.
    pub(crate) async fn asks_for_tls(&self, stop: &watch::Receiver<()>) -> io::Result<bool> {
        let (Layer::Plain(plain), mut first) = (&self.layer, [0]) else { return Ok(false) };
        handshake(stop, plain.get_ref().peek(&mut first)).await?;
        Ok(first == [HANDSHAKE_RECORD])
    }

    /// Lets writes to a plaintext stream wait for as long as the client does not read.
    pub(crate) fn wait_for_reader(&mut self) {
        if let Layer::Plain(plain) = &mut self.layer {
            plain.limit = Duration::MAX;
        }
    }

    /// Returns the client's address.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the address to which the client has connected.
    pub(crate) fn local_address(&self) -> io::Result<SocketAddr> {
        match &self.layer {
            Layer::Closed | Layer::Framed(_) => Err(io::ErrorKind::NotConnected.into()),
            Layer::Plain(plain) => plain.get_ref().local_addr(),
            Layer::Tls(tls) => tls.get_ref().0.get_ref().local_addr(),
        }
    }

    /// Returns the socket, if the client expects the port's own protocol in plaintext, and no write is waiting for it.
    pub(super) fn into_plain(self) -> Option<TcpStream> {
        match self.layer {
            Layer::Plain(plain) if self.certificate.is_none() && self.endpoint == 0 => {
                plain.into_unblocked()
            }
            Layer::Closed | Layer::Framed(_) | Layer::Plain(_) | Layer::Tls(_) => None,
        }
    }
}

/// Runs a step of a handshake, unless the client is too slow or the port stops.
pub(crate) async fn handshake<T>(
    stop: &watch::Receiver<()>,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    tokio::select! {
        done = timeout(TLS_HANDSHAKE_TIMEOUT, step) => done?,
        problem = cut_off(stop, STOP_WAIT_GRACE) => Err(io::Error::other(problem.message)),
    }
}

/// Calls a polling method of the current layer.
macro_rules! poll {
    ($stream:ident.$method:ident($($argument:expr),+)) => {
        match &mut $stream.layer {
            Layer::Closed => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
            Layer::Framed(framed) => Pin::new(framed).$method($($argument),+),
            Layer::Plain(plain) => Pin::new(plain).$method($($argument),+),
            Layer::Tls(tls) => Pin::new(tls).$method($($argument),+),
        }
    };
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        poll!(self.poll_read(cx, buffer))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        poll!(self.poll_write(cx, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        poll!(self.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        poll!(self.poll_shutdown(cx))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        poll!(self.poll_write_vectored(cx, parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }
}
