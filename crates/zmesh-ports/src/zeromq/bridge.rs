//! Shell: Bridges for unchanged ZeroMQ programs, as a [`Port`].
//!
//! A program that knows nothing of zmesh cannot name a subject, so the operator gives each subject an
//! address: one that the node binds, or one of a program that it dials. The messages of a REQ, DEALER
//! or PUSH socket become calls, and a REP, ROUTER or PULL socket is a server.

mod pusher;
mod router;
mod server;
mod socket_type;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{RwLock, watch};
use zmesh_base::limit::{ZEROMQ_BRIDGE_STOP, ZEROMQ_MESSAGE_BYTES};
use zmesh_node::Node;

use self::socket_type::UNSUPPORTED;
pub use self::socket_type::ZmqSocketType;
use super::delivery::BridgedClient;
use super::peer::ZmqPeer;
use super::shared::Shared;
use super::{admission, requester};
use crate::keys::KeyPair;
use crate::kv::Kv;
use crate::log::Log;
use crate::port::listen::{Endpoint, bind, host_and_port};
use crate::port::problem::Problem;
use crate::port::socket::Ended;
use crate::port::{Connection, PerIdentity, Port};
use crate::transport::Address;
use crate::transport::zmtp::{Codec, WireError};

/// An address whose ZeroMQ sockets call or serve one subject.
#[derive(Clone, Debug)]
pub struct ZmqBridge {
    /// The subject.
    pub subject: Arc<str>,
    /// The address. That of a program has its key, if it is a CURVE server.
    pub address: Address,
    /// The type of the program's socket, if that has bound the address. Otherwise the node binds it.
    pub dialed: Option<ZmqSocketType>,
}

/// The port of all bridges of a node.
pub(crate) struct ZmqBridges {
    shared: Shared,
    of_callers: PerIdentity<Shared>,
    /// By the number of their endpoint.
    bridges: Vec<ZmqBridge>,
    /// The keys for the addresses that the node binds.
    server_keys: Option<KeyPair>,
    /// Each socket that calls holds this for reading.
    calling: RwLock<()>,
}

impl ZmqBridges {
    /// Binds the addresses. An error names the one that cannot be bound.
    pub(crate) fn open(
        node: &Node,
        kv: Kv,
        log: Log,
        bridges: &[ZmqBridge],
        server_keys: Option<KeyPair>,
    ) -> Result<(Self, Vec<Endpoint>), (String, io::Error)> {
        let endpoint = |ZmqBridge { address, dialed, .. }: &ZmqBridge| {
            let text = host_and_port(&address.clone().with_key(None));
            match dialed {
                Some(_) => Ok(Endpoint::Dial(text)),
                None => bind(address).map(Endpoint::Listen).map_err(|error| (text, error)),
            }
        };
        let endpoints = bridges.iter().map(endpoint).collect::<Result<_, _>>()?;
        let shared = Shared::new(node, kv, log);
        let (of_callers, calling) = Default::default();
        Ok((
            Self { shared, of_callers, bridges: bridges.to_vec(), server_keys, calling },
            endpoints,
        ))
    }

    fn codec(&self, bridge: &ZmqBridge) -> Result<Codec, WireError> {
        let Some(dialed) = bridge.dialed else {
            return Codec::server(self.server_keys.clone(), ZEROMQ_MESSAGE_BYTES);
        };
        let keys = self.shared.node.keys().cloned().zip(bridge.address.key());
        Codec::client(dialed.counterpart(), keys, ZEROMQ_MESSAGE_BYTES)
    }

    /// The last messages of the sockets that call may need the servers of this very node.
    async fn callers_stopped(&self, mut stop: watch::Receiver<()>) {
        let _stopped = stop.changed().await;
        drop(self.calling.write().await);
    }

    async fn serve_peer(
        &self,
        bridge: &ZmqBridge,
        peer: &mut ZmqPeer<'_>,
        mut stop: watch::Receiver<()>,
    ) -> Result<(), Ended> {
        let metadata = admission::handshake(peer, &mut stop).await?;
        let credentials =
            admission::admit(&self.shared, peer, metadata.key.or_else(|| bridge.address.key()))?;
        let found = str::from_utf8(&metadata.socket_type).ok().and_then(|it| it.parse().ok());
        let socket_type: ZmqSocketType = match (found, bridge.dialed) {
            (Some(found), None) => found,
            (Some(found), Some(dialed)) if found == dialed => found,
            (None, None) => return Err(admission::refuse_type(peer, UNSUPPORTED)),
            (_, Some(dialed)) => {
                let found = metadata.socket_type.escape_ascii();
                return Err(
                    admission::refused(format!("it is a {found:.16}, not a {dialed}")).into()
                );
            }
        };
        if bridge.dialed.is_none() {
            admission::welcome(peer, socket_type.counterpart())?;
        }
        let shared =
            &self.of_callers.get(credentials.identity(), |it| self.shared.on_behalf_of(it));
        let subject = &bridge.subject;
        let caller = peer.caller;
        let client = BridgedClient::new(shared, subject);
        let served = async {
            match socket_type {
                ZmqSocketType::Dealer | ZmqSocketType::Req => {
                    let _calling = self.calling.read().await;
                    requester::serve(shared, peer, Some(client), stop).await
                }
                ZmqSocketType::Push => {
                    let _calling = self.calling.read().await;
                    pusher::serve(shared, peer, &client, stop).await
                }
                ZmqSocketType::Router if bridge.dialed.is_some() => {
                    let codec = || self.codec(bridge);
                    router::serve(shared, peer, subject, codec, self.callers_stopped(stop)).await
                }
                ZmqSocketType::Pull | ZmqSocketType::Rep | ZmqSocketType::Router => {
                    server::serve(shared, peer, subject, socket_type, self.callers_stopped(stop))
                        .await
                }
            }
        };
        tokio::select! {
            served = served => served,
            problem = admission::revoked(caller, &credentials) => Err(problem.into()),
        }
    }
}

impl Port for ZmqBridges {
    const NAME: &'static str = "zmq-bridge";
    const THREAD: &'static str = "zmesh-bridges";
    const CLOSE_TIMEOUT: Duration = ZEROMQ_BRIDGE_STOP.saturating_add(Duration::from_millis(300));

    async fn serve(&self, Connection { stream, caller, stop }: Connection<'_>) {
        let bridge = &self.bridges[stream.endpoint];
        // A program that pauses must find its messages afterwards.
        stream.wait_for_reader();
        let mut peer = match self.codec(bridge) {
            Ok(codec) => ZmqPeer::new(stream, caller, codec),
            Err(problem) => return tracing::error!(%problem, "cannot start a CURVE handshake"),
        };
        if let Err(Ended::Refused(problem)) = self.serve_peer(bridge, &mut peer, stop).await {
            self.shared.warn(&peer, "disconnected a ZeroMQ socket", &problem);
        }
        let _gone = peer.flush().await;
    }

    fn refusal(&self, _: &Problem) -> Bytes {
        Bytes::new()
    }
}
