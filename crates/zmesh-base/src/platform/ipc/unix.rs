//! Shell: Unix domain sockets. On Linux, a name that starts with `@` is in the abstract namespace.
//!
//! Invariant: a socket file is removed only by its own listener, or if nothing listens on it.

use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::task::{Context, Poll};
use std::{fs, io};

/// A connected socket.
pub type Stream = tokio::net::UnixStream;

/// A listening socket. Dropping it removes its file.
#[derive(Debug)]
pub struct Listener {
    socket: tokio::net::UnixListener,
    file: Option<PathBuf>,
}

impl Listener {
    /// Listens on `name`, replacing a socket file that a killed process left behind.
    ///
    /// # Errors
    ///
    /// The name is in use, or the socket cannot be created.
    pub fn bind(name: &str) -> io::Result<Self> {
        let socket = bind(name)?;
        socket.set_nonblocking(true)?;
        let socket = tokio::net::UnixListener::from_std(socket)?;
        Ok(Self { socket, file: abstract_address(name).is_none().then(|| name.into()) })
    }

    /// Accepts the next connection.
    pub fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<Stream>> {
        self.socket.poll_accept(cx).map_ok(|(stream, _)| stream)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Some(path) = &self.file
            && let Err(error) = fs::remove_file(path)
        {
            tracing::debug!(path = %path.display(), %error, "cannot remove the socket file");
        }
    }
}

/// Connects to the socket `name`.
///
/// # Errors
///
/// Nothing listens there, or access is denied.
pub async fn connect(name: &str) -> io::Result<Stream> {
    match abstract_address(name) {
        // Tokio expects an abstract name to start with a NUL byte.
        Some(_) => Stream::connect(format!("\0{}", &name[1..])).await,
        None => Stream::connect(name).await,
    }
}

/// Checks that `name` can be bound.
///
/// # Errors
///
/// The same as for [`Listener::bind`].
pub fn probe(name: &str) -> io::Result<()> {
    bind(name).map(drop)
}

fn bind(name: &str) -> io::Result<UnixListener> {
    if let Some(address) = abstract_address(name) {
        return UnixListener::bind_addr(&address?);
    }
    remove_stale(Path::new(name))?;
    UnixListener::bind(name)
}

#[cfg(target_os = "linux")]
fn abstract_address(name: &str) -> Option<io::Result<SocketAddr>> {
    use std::os::linux::net::SocketAddrExt;

    name.strip_prefix('@').map(SocketAddr::from_abstract_name)
}

#[cfg(not(target_os = "linux"))]
fn abstract_address(_name: &str) -> Option<io::Result<SocketAddr>> {
    None
}

fn remove_stale(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(file) if !file.file_type().is_socket() => {
            Err(io::Error::other("the path exists and is not a socket"))
        }
        Ok(_) => match UnixStream::connect(path) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path),
            Err(error) => Err(error),
            Ok(_) => Err(io::Error::new(
                io::ErrorKind::AddrInUse,
                "address in use: another process is listening",
            )),
        },
        Err(_) => Ok(()),
    }
}
