//! Shell: ZeroMQ as a [`Port`]: admits a socket, and runs the loop of its role.

use bytes::Bytes;
use tokio::sync::watch;
use zmesh_base::limit::ZEROMQ_MESSAGE_BYTES;
use zmesh_node::Node;

use super::peer::ZmqPeer;
use super::role::{SocketRole, UNSUPPORTED};
use super::shared::Shared;
use super::{admission, publisher, requester, subscriber, worker};
use crate::kv::Kv;
use crate::log::Log;
use crate::port::problem::Problem;
use crate::port::socket::Ended;
use crate::port::{Connection, PerIdentity, Port};
use crate::transport::zmtp::Codec;

/// The ZeroMQ port.
pub(crate) struct ZeroMq {
    /// The node's own handles, which no socket uses.
    shared: Shared,
    of_callers: PerIdentity<Shared>,
}

impl ZeroMq {
    pub(crate) fn new(node: &Node, kv: Kv, log: Log) -> Self {
        Self { shared: Shared::new(node, kv, log), of_callers: PerIdentity::default() }
    }

    async fn serve_peer(
        &self,
        peer: &mut ZmqPeer<'_>,
        mut stop: watch::Receiver<()>,
    ) -> Result<(), Ended> {
        let metadata = admission::handshake(peer, &mut stop).await?;
        let credentials = admission::admit(&self.shared, peer, metadata.key)?;
        let role =
            SocketRole::of(&metadata).ok_or_else(|| admission::refuse_type(peer, UNSUPPORTED))?;
        admission::welcome(peer, role.counterpart())?;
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
                SocketRole::Requester => requester::serve(shared, peer, None, stop).await,
                SocketRole::Subscriber => subscriber::serve(shared, peer, stop).await,
                SocketRole::Worker => worker::serve(shared, peer, stop).await,
            }
        };
        tokio::select! {
            served = served => served,
            problem = admission::revoked(caller, &credentials) => Err(problem.into()),
        }
    }
}

impl Port for ZeroMq {
    const NAME: &'static str = "zmq";
    const THREAD: &'static str = "zmesh-zmq";

    async fn serve(&self, Connection { stream, caller, stop }: Connection<'_>) {
        let mut peer = match Codec::server(self.shared.node.keys().cloned(), ZEROMQ_MESSAGE_BYTES) {
            Ok(codec) => ZmqPeer::new(stream, caller, codec),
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
