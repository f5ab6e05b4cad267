//! Shell: ZeroMQ as a [`Port`]: admits a socket, and runs the loop of its role.

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;
use zmesh_base::limit::ZEROMQ_HANDSHAKE_TIMEOUT;
use zmesh_node::Node;

use super::peer::ZmqPeer;
use super::role::{SocketRole, UNSUPPORTED};
use super::shared::Shared;
use super::{publisher, requester, subscriber, worker};
use crate::error::{Effect, ErrorCode};
use crate::kv::Kv;
use crate::log::Log;
use crate::port::caller::{Caller, Rejection};
use crate::port::credentials::{Credential, Credentials};
use crate::port::problem::Problem;
use crate::port::socket::Ended;
use crate::port::{Connection, PerIdentity, Port};
use crate::transport::refusal_log::RefusalLog;
use crate::transport::zmtp::{self, Codec};

/// The ZeroMQ port.
pub(crate) struct ZeroMq {
    /// The node's own handles, which no socket uses.
    shared: Shared,
    of_callers: PerIdentity<Shared>,
    refusals: Mutex<RefusalLog>,
}

impl ZeroMq {
    pub(crate) fn new(node: &Node, kv: Kv, log: Log) -> Self {
        let (of_callers, refusals) = Default::default();
        Self { shared: Shared::new(node, kv, log), of_callers, refusals }
    }

    async fn serve_peer(
        &self,
        peer: &mut ZmqPeer<'_>,
        mut stop: watch::Receiver<()>,
    ) -> Result<(), Ended> {
        let (role, credentials) = tokio::select! {
            admitted = timeout(ZEROMQ_HANDSHAKE_TIMEOUT, self.admit(peer)) => {
                admitted.map_err(|_late| Ended::Gone)??
            }
            _ = stop.changed() => return Ok(()),
        };
        let shared =
            &self.of_callers.get(credentials.identity(), |it| self.shared.on_behalf_of(it));
        let caller = peer.caller;
        let served = async {
            match role {
                SocketRole::Publisher => {
                    peer.put_with(Codec::put_subscription)?;
                    publisher::serve(shared, peer, stop).await
                }
                SocketRole::Pusher => publisher::serve(shared, peer, stop).await,
                SocketRole::Requester => requester::serve(shared, peer, stop).await,
                SocketRole::Subscriber => subscriber::serve(shared, peer, stop).await,
                SocketRole::Worker => worker::serve(shared, peer, stop).await,
            }
        };
        tokio::select! {
            served = served => served,
            problem = revoked(caller, &credentials) => Err(problem.into()),
        }
    }

    /// Runs the handshake. An ERROR command makes a socket stop reconnecting, so it is sent only
    /// if the socket itself must change.
    async fn admit(&self, peer: &mut ZmqPeer<'_>) -> Result<(SocketRole, Credentials), Ended> {
        let metadata = peer.handshake().await?;
        let Ok(credentials) =
            peer.caller.identify(metadata.key.map_or(Credential::Nothing, Credential::Key))
        else {
            if let Some(key) = metadata.key {
                self.refusals.lock().of_key(&peer.address, key, &self.shared.node.allow_list());
            }
            peer.put_bytes(&zmtp::refusal())?;
            return Err(Ended::Gone);
        };
        let Some(role) = SocketRole::of(&metadata) else {
            peer.put_bytes(&zmtp::error(UNSUPPORTED))?;
            return Err(refused(UNSUPPORTED).into());
        };
        if let Err(Rejection::Full(problem)) = peer.caller.admit(credentials.clone()) {
            return Err(problem.into());
        }
        let properties = zmtp::properties(role.counterpart(), b"");
        peer.put_with(|codec, output| codec.admit(&properties, output))?;
        Ok((role, credentials))
    }
}

impl Port for ZeroMq {
    const NAME: &'static str = "zmq";
    const THREAD: &'static str = "zmesh-zmq";

    async fn serve(&self, Connection { stream, caller, stop }: Connection<'_>) {
        let mut peer = match ZmqPeer::new(stream, caller, self.shared.node.keys().cloned()) {
            Ok(peer) => peer,
            Err(problem) => return tracing::error!(%problem, "cannot start a CURVE handshake"),
        };
        if let Err(Ended::Refused(problem)) = self.serve_peer(&mut peer, stop).await {
            self.shared.warn(&peer, "disconnected a ZeroMQ socket", &problem);
        }
        let _gone = peer.flush().await;
    }

    /// A socket that is disconnected without an ERROR command reconnects.
    fn refusal(&self, _: &Problem) -> Bytes {
        Bytes::new()
    }
}

/// Waits until a socket's key is revoked.
async fn revoked(caller: &Caller, credentials: &Credentials) -> Problem {
    let mut changes = caller.changes();
    while credentials.is_valid() {
        changes.arrival().await;
        changes.take();
    }
    refused(format!("the key of {} is no longer allowed", credentials.identity().name()))
}

fn refused(message: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::Refused, Effect::None, message)
}
