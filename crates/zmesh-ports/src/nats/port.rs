//! Shell: The NATS protocol as a [`Port`]: sends clients their `INFO`, and keeps them informed of other ports.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use zmesh_mesh::internals::*;
use zmesh_node::Node;

use super::hub::SessionHub;
use super::info::{self, ClientTransport, Info, Notice};
use super::jetstream::JetStream;
use super::monitoring::NatsMonitor;
use super::router::Router;
use super::session::{NO_SLOT, Session};
use super::shared::Shared;
use super::{Options, TlsMode, frame, websocket};
use crate::host::Host;
use crate::port::caller::Caller;
use crate::port::origins::AllowedOrigins;
use crate::port::problem::Problem;
use crate::port::{Connection, Port};
use crate::publish::Bridge;
use crate::time::Time;

/// The least time between two warnings of refused WebSocket connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The NATS port.
pub(crate) struct Nats {
    shared: Arc<Shared>,
    /// The HTTP gateway has only a weak reference.
    _monitor: Arc<NatsMonitor>,
    tls_mode: TlsMode,
    origins: AllowedOrigins,
    next_warning: Mutex<Time>,
    /// For each transport, the `host:port` at which this port is advertised.
    own_urls: [Option<String>; 2],
}

/// What a port is created from, once everything that can fail is done.
pub(crate) struct NatsSetup<'a> {
    pub(crate) node: &'a Node,
    pub(crate) host: Option<&'a Host>,
    pub(crate) bridge: Bridge,
    pub(crate) options: Options,
    pub(crate) origins: AllowedOrigins,
    pub(crate) websocket_address: Option<SocketAddr>,
}

impl Nats {
    /// Creates the port that listens on `address`. `caller` is the port's own.
    pub(crate) fn new(setup: NatsSetup<'_>, address: SocketAddr, caller: Caller) -> Self {
        let NatsSetup { node, host, bridge, options, origins, websocket_address } = setup;
        let id = node.unique_id();
        let is_optional = options.tls_mode == TlsMode::Optional;
        let info = Info {
            server_id: format!("{id:016X}"),
            server_name: node.id().to_string(),
            address,
            websocket_address,
            payload_max: options.payload_max,
            needs_tls: options.tls.is_some() && !is_optional,
            offers_tls: options.tls.is_some() && is_optional,
            needs_certificate: options.client_ca.is_some(),
        };
        let own_url = |advertised: Option<String>, bound: SocketAddr| {
            advertised.or_else(|| info::own_url(bound, node.address()))
        };
        let own_urls = [
            own_url(options.advertise, address),
            websocket_address.and_then(|bound| own_url(options.websocket_advertise, bound)),
        ];
        for (transport, url) in ClientTransport::ALL.into_iter().zip(&own_urls) {
            node.set_system_label(transport.label(), url.clone());
        }
        let traffic = caller.traffic().clone();
        let router = Arc::new(Router::new(node, bridge, SessionHub::new(caller, id)));
        let jetstream = JetStream::new(Arc::clone(&router), host, info.payload_max);
        let shared = Arc::new(Shared {
            router,
            jetstream,
            access: node.access(),
            info,
            ping_interval: options.ping_interval,
            urls: Mutex::default(),
        });
        let monitor = Arc::new(NatsMonitor::new(Arc::clone(&shared), Self::CONNECTIONS_MAX));
        traffic.set_nats(Arc::<NatsMonitor>::downgrade(&monitor));
        Self {
            shared,
            _monitor: monitor,
            tls_mode: options.tls_mode,
            origins,
            next_warning: Mutex::default(),
            own_urls,
        }
    }

    async fn accept(&self, Connection { stream, caller, stop }: Connection<'_>) -> io::Result<()> {
        let offers_tls = self.shared.info.offers_tls;
        let mut transport = ClientTransport::Tcp;
        if stream.endpoint > 0 {
            transport = ClientTransport::WebSocket;
            if !offers_tls || stream.asks_for_tls(&stop).await? {
                stream.start_tls(&stop).await?;
            }
            let upgraded = websocket::upgrade(stream, &self.origins, caller.needs_token(), &stop);
            if let Some(reason) = upgraded.await? {
                self.warn_of_refusal(&reason, caller.clock().now());
                return Ok(());
            }
        } else if self.tls_mode == TlsMode::First {
            stream.start_tls(&stop).await?;
        }
        let notice = &Notice {
            transport,
            client_id: caller.id(),
            client_ip: Some(stream.address().ip()),
            urls: &self.shared.urls(transport),
            is_stopping: false,
            asks_for_token: caller.accepts_tokens(),
        };
        stream.write_all(&self.shared.info_line(notice)).await?;
        stream.flush().await?;
        if !offers_tls || stream.asks_for_tls(&stop).await? {
            stream.start_tls(&stop).await?;
        }
        Session::new(&self.shared, stream, caller, notice).run(stop).await;
        Ok(())
    }

    /// A browser hides the response from its page, so only the log can say why that does not connect.
    fn warn_of_refusal(&self, reason: &str, now: Time) {
        let mut next = self.next_warning.lock();
        if *next <= now {
            *next = now + WARNING_INTERVAL;
            tracing::warn!(reason, "NATS: refused a WebSocket connection");
        }
    }

    /// Sends an `INFO` whenever the ports of the site change, until the node stops.
    async fn advertise(&self) {
        let node = &self.shared.router.node;
        let mut events = node.events();
        loop {
            let peers = node.peers();
            for (transport, own) in ClientTransport::ALL.into_iter().zip(&self.own_urls) {
                self.announce(transport, &info::urls(transport, own.as_ref(), &peers));
            }
            if matches!(events.next().await, Ok(None)) {
                return;
            }
        }
    }

    fn announce(&self, transport: ClientTransport, urls: &[String]) {
        let earlier =
            std::mem::replace(&mut self.shared.urls.lock()[transport as usize], urls.to_vec());
        if earlier == urls {
            return;
        }
        self.shared.router.with(|hub| {
            let asks_for_token = hub.outboxes.caller().accepts_tokens();
            hub.outboxes.inform(transport, |client_id| {
                let notice =
                    Notice { transport, client_id, urls, asks_for_token, ..Notice::default() };
                self.shared.info_line(&notice)
            });
        });
    }
}

impl Port for Nats {
    const NAME: &'static str = "nats";
    const THREAD: &'static str = "zmesh-nats";

    fn defers_tls(&self) -> bool {
        true
    }

    async fn serve(&self, connection: Connection<'_>) {
        if let Err(error) = self.accept(connection).await {
            tracing::debug!(%error, "NATS: a connection failed");
        }
    }

    fn refusal(&self, _: &Problem) -> Bytes {
        frame::error(NO_SLOT).into()
    }

    async fn background(self: Arc<Self>, _: SocketAddr) {
        let router = &self.shared.router;
        tokio::join!(
            router.receive(),
            router.forget_withdrawn(),
            router.pass_on_strays(),
            self.shared.jetstream.run(),
            self.advertise()
        );
    }
}

impl Drop for Nats {
    fn drop(&mut self) {
        for transport in ClientTransport::ALL {
            self.shared.router.node.set_system_label(transport.label(), None);
        }
        self.shared.router.with(|hub| hub.awaited.abandon(None));
    }
}
