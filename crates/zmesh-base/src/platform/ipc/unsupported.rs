//! Shell: Stand-ins for platforms without Unix domain sockets. Every operation fails.
#![expect(clippy::missing_errors_doc, reason = "they always fail")]

use std::io;
use std::task::{Context, Poll};

/// Never connected; any stream type will do.
pub type Stream = tokio::net::TcpStream;

/// Has no values.
#[derive(Debug)]
pub enum Listener {}

impl Listener {
    /// Fails.
    pub fn bind(_name: &str) -> io::Result<Self> {
        Err(unsupported())
    }

    /// Cannot be called.
    pub fn poll_accept(&self, _cx: &mut Context<'_>) -> Poll<io::Result<Stream>> {
        match *self {}
    }
}

/// Fails.
pub async fn connect(_name: &str) -> io::Result<Stream> {
    Err(unsupported())
}

/// Fails.
pub fn probe(_name: &str) -> io::Result<()> {
    Err(unsupported())
}

fn unsupported() -> io::Error {
    io::Error::new(
        io::ErrorKind::Unsupported,
        "ipc:// is not supported on this platform; use tcp://",
    )
}
