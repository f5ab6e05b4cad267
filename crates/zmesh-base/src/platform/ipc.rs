//! Unix domain sockets, which back `ipc://` addresses. On platforms that lack them, binding and
//! connecting fail.

#[cfg(unix)]
mod unix;
#[cfg(not(unix))]
mod unsupported;

#[cfg(unix)]
pub use unix::{Listener, Stream, connect, probe};
#[cfg(not(unix))]
pub use unsupported::{Listener, Stream, connect, probe};
