//! Shell: ZeroMQ as a [`Port`]: admits a socket, and runs the loop of its role.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::peer::Peer;
use super::role::{Role, UNSUPPORTED};
use super::shared::Shared;
use super::{publisher, requester, subscriber, worker};
use crate::error::{Effect, ErrorCode};
use crate::keys::{self, PublicKey};
use crate::kv::Kv;
use crate::log::Log;
use crate::node::Node;
use crate::port::caller::Denied;
use crate::port::problem::Problem;
use crate::port::socket::Ended;
use crate::port::{Connection, Port};
use crate::transport::refusal_log::RefusalLog;
use crate::transport::zmtp::{self, Codec};

/// The timeout for a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval at which the key of a connection is checked against the allow-list.
const KEY_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The ZeroMQ port.
pub(crate) struct ZeroMq {
    shared: Arc<Shared>,
    refusals: Mutex<RefusalLog>,
}

impl ZeroMq {
    pub(crate) fn new(node: &Node, clients: (Kv, Log)) -> Self {
        Self { shared: Arc::new(Shared::new(node, clients)), refusals: Mutex::default() }
    }

    async fn serve_peer(
        &self,
        peer: &mut Peer<'_>,
        mut stop: watch::Receiver<()>,
    ) -> Result<(), Ended> {
        let (role, key) = tokio::select! {
            admitted = timeout(HANDSHAKE_TIMEOUT, self.admit(peer)) => {
                admitted.map_err(|_late| Ended::Gone)??
            }
            _ = stop.changed() => return Ok(()),
        };
        let shared = &self.shared;
        let served = async {
            match role {
                Role::Publisher => {
                    peer.put_with(Codec::put_subscription)?;
                    publisher::serve(shared, peer, stop).await
                }
                Role::Pusher => publisher::serve(shared, peer, stop).await,
                Role::Requester => requester::serve(shared, peer, stop).await,
                Role::Subscriber => subscriber::serve(shared, peer, stop).await,
                Role::Worker => worker::serve(shared, peer, stop).await,
            }
        };
        tokio::select! {
            served = served => served,
            problem = self.revoked(key) => Err(problem.into()),
        }
    }

    /// Runs the handshake. An ERROR command makes a socket stop reconnecting, so it is sent only
    /// if the socket itself must change.
    async fn admit(&self, peer: &mut Peer<'_>) -> Result<(Role, Option<PublicKey>), Ended> {
        let metadata = peer.handshake().await?;
        if let Some(key) = metadata.key
            && !self.allows(&key)
        {
            self.refusals.lock().of_key(&peer.address, key, &self.shared.node.allow_list());
            peer.put_bytes(&zmtp::refusal())?;
            return Err(Ended::Gone);
        }
        let Some(role) = Role::of(&metadata) else {
            peer.put_bytes(&zmtp::error(UNSUPPORTED))?;
            return Err(refused(UNSUPPORTED).into());
        };
        if let Err(Denied::Full(problem)) = peer.caller.authenticate(b"") {
            return Err(problem.into());
        }
        let properties = zmtp::properties(role.counterpart(), b"");
        peer.put_with(|codec, output| codec.admit(&properties, output))?;
        Ok((role, metadata.key))
    }

    /// Waits until `key` has left the allow-list.
    async fn revoked(&self, key: Option<PublicKey>) -> Problem {
        let Some(key) = key else { return std::future::pending().await };
        while self.allows(&key) {
            sleep(KEY_CHECK_INTERVAL).await;
        }
        refused(format!("the key {key} is no longer allowed"))
    }

    fn allows(&self, key: &PublicKey) -> bool {
        self.shared.node.allow_list().role(key) > keys::Role::Revoked
    }
}

impl Port for ZeroMq {
    const NAME: &'static str = "zmq";
    const THREAD: &'static str = "zmesh-zmq";

    async fn serve(&self, Connection { stream, caller, stop }: Connection<'_>) {
        let mut peer = match Peer::new(stream, caller, self.shared.node.keys().cloned()) {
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

fn refused(message: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::Refused, Effect::None, message)
}
