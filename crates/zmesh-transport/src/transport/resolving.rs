//! Shell: Looks up the addresses of a host.
//!
//! This has no limit of time: the system asks one name server after the other, and gives each of them
//! seconds. Who waits for less gets no answer while the first one is down.

use std::io;
use std::net::SocketAddr;

use super::report::unknown_host;

/// The addresses of `host`, or why it has none.
pub(super) async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let found = tokio::net::lookup_host((host, port)).await;
    Ok(found.map_err(|error| io::Error::other(unknown_host(host, &error)))?.collect())
}
