//! Shell: Looks up the addresses of a host.
//!
//! There is no timeout: the system resolver tries name servers in turn and waits seconds for each.
//! A shorter timeout would always fail while the first server is down.

use std::io;
use std::net::SocketAddr;

use super::report::unknown_host;

/// Resolves `host` to its addresses.
pub(super) async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let found = tokio::net::lookup_host((host, port)).await;
    Ok(found.map_err(|error| io::Error::other(unknown_host(host, &error)))?.collect())
}
