//! Shell: The sockets of the operating system: TCP and Unix, listening and connected.
//!
//! Shell. Invariant: the file of a Unix socket is removed with the socket.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::unconstrained;
use tokio::time::timeout;
use zmesh_base::platform::ipc;

use crate::transport::{Address, listening};

/// Why `inproc` is refused.
pub(super) const NO_INPROC: &str =
    "the native transport has tcp and ipc only; use libzmq for inproc";

/// How long connecting to one address may take, so that one that is dead does not hide the next.
const CONNECT: Duration = Duration::from_secs(3);

/// How long we wait for the other end to speak first.
const FIRST_WORD: Duration = Duration::from_secs(1);

/// A connected socket.
#[derive(Debug)]
pub(super) enum Stream {
    Tcp(TcpStream),
    Unix(ipc::Stream),
}

impl Stream {
    /// Connects to the first of these places that takes a connection, and leaves those behind it.
    pub(super) async fn connect_tcp(places: &mut VecDeque<SocketAddr>) -> io::Result<Self> {
        let mut result = Err(io::Error::other("the name has no address"));
        while let Some(place) = places.pop_front() {
            result = match timeout(CONNECT, TcpStream::connect(place)).await {
                Ok(connected) => connected.and_then(Self::tcp),
                Err(_) => Err(io::Error::other(format!("no answer within {CONNECT:?}"))),
            };
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Whether the other end says something, though we have not.
    pub(super) async fn speaks_first(&self) -> bool {
        match self {
            Self::Tcp(stream) => {
                matches!(timeout(FIRST_WORD, stream.peek(&mut [0])).await, Ok(Ok(1)))
            }
            Self::Unix(_) => false,
        }
    }

    /// Connects to a Unix socket.
    pub(super) async fn connect_unix(name: &str) -> io::Result<Self> {
        ipc::connect(name).await.map(Self::Unix)
    }

    fn tcp(stream: TcpStream) -> io::Result<Self> {
        // Whole batches are written at once, so there is nothing to wait for.
        stream.set_nodelay(true)?;
        Ok(Self::Tcp(stream))
    }

    /// Where the other end is, for people.
    pub(super) fn peer(&self) -> String {
        match self {
            Self::Tcp(stream) => {
                stream.peer_addr().map_or_else(|_| "?".to_owned(), |at| at.to_string())
            }
            Self::Unix(_) => "unix".to_owned(),
        }
    }

    /// Where the other end is, if it is on a network.
    pub(super) fn ip(&self) -> Option<IpAddr> {
        match self {
            // On a socket for both families, an IPv4 address comes in the clothes of IPv6.
            Self::Tcp(stream) => stream.peer_addr().ok().map(|address| address.ip().to_canonical()),
            Self::Unix(_) => None,
        }
    }

    /// Reads what has arrived, once; 0 bytes mean the end. This ignores the runtime's budget, which would
    /// make the socket look empty: the transport's owner yields by itself.
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        input: &mut BytesMut,
    ) -> Poll<io::Result<usize>> {
        match self {
            Self::Tcp(stream) => pin!(unconstrained(stream.read_buf(input))).poll(cx),
            Self::Unix(stream) => pin!(unconstrained(stream.read_buf(input))).poll(cx),
        }
    }

    /// Writes as much as there is room for, once.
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
}

/// A listening socket.
#[derive(Debug)]
pub(super) enum Acceptor {
    /// One socket, or two where the system keeps IPv4 and IPv6 apart.
    Tcp(Vec<TcpListener>),
    Unix(ipc::Listener),
}

impl Acceptor {
    /// Listens on `address`; returns it with the real port, or the reason why not.
    pub(super) fn bind(address: &Address) -> Result<(Self, Address), String> {
        match address {
            Address::Inproc { .. } => Err(NO_INPROC.to_owned()),
            Address::Ipc { path } => {
                let listener = ipc::Listener::bind(path).map_err(|error| error.to_string())?;
                Ok((Self::Unix(listener), address.clone()))
            }
            Address::Tcp { host, port, .. } => {
                let (listeners, port) = listening::tcp(host, *port)?;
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
    pub(super) fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<Stream>> {
        match self {
            Self::Tcp(listeners) => {
                let mut accepted = listeners.iter().map(|listener| listener.poll_accept(cx));
                match accepted.find(Poll::is_ready) {
                    Some(accepted) => accepted.map(|accepted| Stream::tcp(accepted?.0)),
                    None => Poll::Pending,
                }
            }
            Self::Unix(listener) => listener.poll_accept(cx).map_ok(Stream::Unix),
        }
    }
}
