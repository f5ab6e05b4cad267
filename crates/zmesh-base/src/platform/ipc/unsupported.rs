//! Shell: Stand-ins for platforms without Unix domain sockets. Every operation fails.
#![expect(clippy::missing_errors_doc, reason = "they always fail")]

use std::io;
use std::task::{Context, Poll};

/// A placeholder stream type; no connection is ever established.
pub type Stream = tokio::net::TcpStream;

/// An uninhabited type: no listener can be created.
#[derive(Debug)]
pub enum Listener {}

impl Listener {
    /// Always fails as unsupported.
    pub fn bind(_name: &str) -> io::Result<Self> {
        Err(unsupported())
    }

    /// Unreachable, because no listener exists.
    pub fn poll_accept(&self, _cx: &mut Context<'_>) -> Poll<io::Result<Stream>> {
        match *self {}
    }
}

/// Always fails as unsupported.
pub async fn connect(_name: &str) -> io::Result<Stream> {
    Err(unsupported())
}

/// Always fails as unsupported.
pub fn probe(_name: &str) -> io::Result<()> {
    Err(unsupported())
}

fn unsupported() -> io::Error {
    io::Error::new(
        io::ErrorKind::Unsupported,
        "ipc:// is not supported on this platform; use tcp://",
    )
}
