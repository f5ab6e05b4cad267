//! Shell: Listening and connected OS sockets, for TCP and Unix domain sockets.
//!
//! Invariant: the file of a Unix socket is removed when the socket is dropped.

use std::collections::VecDeque;
use std::io::{self, IoSlice, Read};
use std::net::{IpAddr, Shutdown, SocketAddr};
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::unconstrained;
use tokio::time::timeout;
use zmesh_base::platform::ipc;

use crate::transport::{Address, listening};

/// The error for an `inproc` address.
pub(super) const NO_INPROC: &str =
    "the native transport has tcp and ipc only; use libzmq for inproc";

/// Connect timeout per address, so that a dead address does not block the next.
const CONNECT: Duration = Duration::from_secs(3);

/// How long to wait for the listener to send first.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(1);

/// How many reads discard input at a time, so that a flood cannot delay closing.
const DISCARDS_MAX: usize = 64;

/// A connected socket.
#[derive(Debug)]
pub(super) enum PeerStream {
    Tcp(TcpStream),
    Unix(ipc::Stream),
}

impl PeerStream {
    /// Connects to the first candidate that accepts, leaving the later ones in the queue.
    pub(super) async fn connect_tcp(candidates: &mut VecDeque<SocketAddr>) -> io::Result<Self> {
        let mut result = Err(io::Error::other("the name has no address"));
        while let Some(socket_addr) = candidates.pop_front() {
            result = match timeout(CONNECT, TcpStream::connect(socket_addr)).await {
                Ok(connected) => connected.and_then(Self::tcp),
                Err(_) => Err(io::Error::other(format!("no response within {CONNECT:?}"))),
            };
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Whether the peer sends data before we have sent any.
    pub(super) async fn speaks_first(&self) -> bool {
        match self {
            Self::Tcp(stream) => {
                matches!(timeout(FIRST_BYTE_TIMEOUT, stream.peek(&mut [0])).await, Ok(Ok(1)))
            }
            Self::Unix(_) => false,
        }
    }

    /// Connects to a Unix socket.
    pub(super) async fn connect_unix(name: &str) -> io::Result<Self> {
        ipc::connect(name).await.map(Self::Unix)
    }

    fn tcp(stream: TcpStream) -> io::Result<Self> {
        // Writes are already batched, so Nagle's algorithm would only add delay.
        stream.set_nodelay(true)?;
        Ok(Self::Tcp(stream))
    }

    /// The peer's address, for log output.
    pub(super) fn peer(&self) -> String {
        match self {
            Self::Tcp(stream) => {
                stream.peer_addr().map_or_else(|_| "?".to_owned(), |at| at.to_string())
            }
            Self::Unix(_) => "unix".to_owned(),
        }
    }

    /// The peer's IP address; `None` for Unix sockets.
    pub(super) fn ip(&self) -> Option<IpAddr> {
        match self {
            // A dual-stack socket reports IPv4 peers as IPv4-mapped IPv6 addresses.
            Self::Tcp(stream) => stream.peer_addr().ok().map(|address| address.ip().to_canonical()),
            Self::Unix(_) => None,
        }
    }

    /// Performs one read; 0 bytes means end of stream. This bypasses tokio's cooperative budget,
    /// which would make the socket seem empty; the transport's owner yields explicitly.
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        input: &mut impl BufMut,
    ) -> Poll<io::Result<usize>> {
        match self {
            Self::Tcp(stream) => pin!(unconstrained(stream.read_buf(input))).poll(cx),
            Self::Unix(stream) => pin!(unconstrained(stream.read_buf(input))).poll(cx),
        }
    }

    /// Performs one write of as many bytes as the socket accepts.
    pub(super) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self {
            Self::Tcp(stream) => pin!(unconstrained(stream.write_vectored(slices))).poll(cx),
            Self::Unix(stream) => pin!(unconstrained(stream.write_vectored(slices))).poll(cx),
        }
    }

    /// Like [`poll_read`](Self::poll_read), without the runtime: no waker is registered.
    pub(super) fn read_now(&self, input: &mut BytesMut) -> Poll<io::Result<usize>> {
        let socket = self.socket();
        let mut buffer = [0; 16 * 1024];
        match (&*socket).read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
            read => Poll::Ready(read.inspect(|bytes| input.extend_from_slice(&buffer[..*bytes]))),
        }
    }

    /// Like [`poll_write`](Self::poll_write), without the runtime: no waker is registered.
    pub(super) fn write_now(&self, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        match self.socket().send_vectored(slices) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
            written => Poll::Ready(written),
        }
    }

    /// Discards the available input without the runtime, and returns whether there was any. Returns
    /// `None` if the connection has ended.
    pub(super) fn discard_input(&self) -> Option<bool> {
        let socket = self.socket();
        let mut buffer = [0; 16 * 1024];
        for reads in 0..DISCARDS_MAX {
            match (&*socket).read(&mut buffer) {
                Ok(1..) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Some(reads > 0),
                Ok(0) | Err(_) => return None,
            }
        }
        Some(true)
    }

    /// Ends the stream in the outgoing direction.
    pub(super) fn shut_down(&self) {
        // The next read reports a connection that has failed.
        drop(self.socket().shutdown(Shutdown::Write));
    }

    fn socket(&self) -> SockRef<'_> {
        match self {
            Self::Tcp(stream) => stream.into(),
            Self::Unix(stream) => stream.into(),
        }
    }
}

/// A listening socket.
#[derive(Debug)]
pub(super) enum Acceptor {
    /// One socket, or two if the OS separates IPv4 and IPv6.
    Tcp(Vec<TcpListener>),
    Unix(ipc::Listener),
}

impl Acceptor {
    /// Listens on `address`. Returns the socket and the address with the actual port, or the reason
    /// for failure.
    pub(super) fn bind(address: &Address) -> Result<(Self, Address), String> {
        match address {
            Address::Inproc { .. } => Err(NO_INPROC.to_owned()),
            Address::Ipc { path } => {
                let listener = ipc::Listener::bind(path).map_err(|error| error.to_string())?;
                Ok((Self::Unix(listener), address.clone()))
            }
            Address::Tcp { host, port, .. } => {
                let (listeners, port) =
                    listening::tcp(host, *port).map_err(|error| error.to_string())?;
                let listen = |listener: std::net::TcpListener| {
                    listener.set_nonblocking(true)?;
                    TcpListener::from_std(listener)
                };
                let listeners: io::Result<Vec<_>> = listeners.into_iter().map(listen).collect();
                let listeners = listeners.map_err(|error| error.to_string())?;
                Ok((Self::Tcp(listeners), Address::tcp(host.clone(), port)))
            }
        }
    }

    /// The next connection.
    pub(super) fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<PeerStream>> {
        match self {
            Self::Tcp(listeners) => {
                let mut accepted = listeners.iter().map(|listener| listener.poll_accept(cx));
                match accepted.find(Poll::is_ready) {
                    Some(accepted) => accepted.map(|accepted| PeerStream::tcp(accepted?.0)),
                    None => Poll::Pending,
                }
            }
            Self::Unix(listener) => listener.poll_accept(cx).map_ok(PeerStream::Unix),
        }
    }
}
