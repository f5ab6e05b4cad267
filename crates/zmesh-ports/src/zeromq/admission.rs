//! Shell: The handshake of a socket, and how long it stays admitted.

use tokio::sync::watch;
use tokio::time::timeout;
use zmesh_base::limit::ZEROMQ_HANDSHAKE_TIMEOUT;

use super::peer::ZmqPeer;
use super::shared::Shared;
use crate::error::{Effect, ErrorCode};
use crate::keys::PublicKey;
use crate::port::caller::{Caller, Rejection};
use crate::port::credentials::{Credential, Credentials};
use crate::port::problem::Problem;
use crate::port::socket::Ended;
use crate::transport::zmtp::{self, Metadata};

/// Runs the handshake up to the port's READY, unless that takes too long or the port stops.
pub(super) async fn handshake(
    peer: &mut ZmqPeer<'_>,
    stop: &mut watch::Receiver<()>,
) -> Result<Metadata, Ended> {
    tokio::select! {
        metadata = timeout(ZEROMQ_HANDSHAKE_TIMEOUT, peer.handshake()) => {
            metadata.map_err(|_late| Ended::Gone)?
        }
        _ = stop.changed() => Err(Ended::Gone),
    }
}

/// Admits a socket that has proved this key, or none. An ERROR command makes a socket stop
/// reconnecting, so it is sent only if the socket itself must change.
pub(super) fn admit(
    shared: &Shared,
    peer: &mut ZmqPeer<'_>,
    key: Option<PublicKey>,
) -> Result<Credentials, Ended> {
    let Ok(credentials) = peer.caller.identify(key.map_or(Credential::Nothing, Credential::Key))
    else {
        if let Some(key) = key {
            shared.refusals.lock().of_key(&peer.address, key, &shared.node.allow_list());
        }
        peer.put_bytes(&zmtp::refusal())?;
        return Err(Ended::Gone);
    };
    if let Err(Rejection::Full(problem)) = peer.caller.admit(credentials.clone()) {
        return Err(problem.into());
    }
    Ok(credentials)
}

/// Ends the handshake of an accepted socket, as a socket of this type.
pub(super) fn welcome(peer: &mut ZmqPeer<'_>, socket_type: &str) -> Result<(), Problem> {
    let properties = zmtp::properties(socket_type, b"");
    peer.put_with(|codec, output| codec.admit(&properties, output))
}

/// Tells an accepted socket that its type is not served.
pub(super) fn refuse_type(peer: &mut ZmqPeer<'_>, reason: &str) -> Ended {
    peer.put_bytes(&zmtp::error(reason)).err().unwrap_or_else(|| refused(reason)).into()
}

/// Waits until a socket's key is revoked.
pub(super) async fn revoked(caller: &Caller, credentials: &Credentials) -> Problem {
    let mut changes = caller.changes();
    while credentials.is_valid() {
        changes.arrival().await;
        changes.take();
    }
    refused(format!("the key of {} is no longer allowed", credentials.identity().name()))
}

pub(super) fn refused(message: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::Refused, Effect::None, message)
}
