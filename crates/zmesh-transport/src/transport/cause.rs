//! Shell: The causes of failures that callers treat specially.
//!
//! [`BindError`] and [`Event::Closed`](super::Event::Closed) carry only text, and cannot get
//! further fields. Callers use this module instead of searching that text for words.

use std::io::ErrorKind;

use zmesh_base::platform::ipc;

use super::{Address, BindError, listening};

/// The whole reason of a link that has closed because the listener's allow-list lacks our key.
pub const KEY_NOT_ALLOWED: &str = "the peer does not allow our key";
/// Why a link is closed if another node listens at its address.
pub const OTHER_KEY: &str = "the peer did not prove the key in the address";

/// Finds out why an address was refused, by trying it once more. Returns `None` if the address was
/// not the problem.
pub fn bind_error_kind(error: &BindError) -> Option<ErrorKind> {
    let BindError::Refused { address, .. } = error else { return None };
    let tried = match address {
        // A name within the process needs no privileges and no interface.
        Address::Inproc { .. } => Err(ErrorKind::AddrInUse.into()),
        Address::Ipc { path } => ipc::probe(path),
        Address::Tcp { host, port, .. } => listening::tcp(host, *port).map(drop),
    };
    Some(tried.map_or_else(|error| error.kind(), |()| ErrorKind::Other))
}
