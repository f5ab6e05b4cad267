//! Shell: The NATS protocol as a [`Port`]: sends clients their `INFO`, and keeps them informed of other ports.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;

use super::hub::SessionHub;
use super::info::{self, Info, LABEL, Notice};
use super::jetstream::JetStream;
use super::router::Router;
use super::session::{NO_SLOT, Session};
use super::shared::Shared;
use super::{Options, TlsMode, frame};
use crate::log::Log;
use crate::node::Node;
use crate::port::caller::Caller;
use crate::port::problem::Problem;
use crate::port::{Connection, Port};
use crate::publish::Bridge;

/// The NATS port.
pub(crate) struct Nats {
    shared: Shared,
    tls_mode: TlsMode,
    /// The `host:port` at which this port is advertised.
    own_url: Option<String>,
}

impl Nats {
    /// Creates the port that listens on `address`. `caller` is the port's own.
    pub(crate) fn new(
        node: &Node,
        bridge: Bridge,
        log: Log,
        options: Options,
        address: SocketAddr,
        caller: Caller,
    ) -> Self {
        let id = node.unique_id();
        let is_optional = options.tls_mode == TlsMode::Optional;
        let info = Info {
            server_id: format!("{id:016X}"),
            server_name: node.id().to_string(),
            address,
            payload_max: options.payload_max,
            needs_tls: options.tls.is_some() && !is_optional,
            offers_tls: options.tls.is_some() && is_optional,
            needs_certificate: options.client_ca.is_some(),
        };
        let own_url = options.advertise.or_else(|| info::own_url(address, node.address()));
        node.set_system_label(LABEL, own_url.clone());
        let router = Arc::new(Router::new(node, bridge, SessionHub::new(caller, id)));
        let jetstream = JetStream::new(Arc::clone(&router), log, info.payload_max);
        let shared = Shared {
            router,
            jetstream,
            access: node.access(),
            info,
            ping_interval: options.ping_interval,
            urls: Mutex::default(),
        };
        Self { shared, tls_mode: options.tls_mode, own_url }
    }

    async fn accept(&self, Connection { stream, caller, stop }: Connection<'_>) -> io::Result<()> {
        let client_ip = Some(stream.address().ip());
        let urls = &self.shared.urls();
        let client_id = caller.id();
        let asks_for_token = caller.accepts_tokens();
        let notice = &Notice { client_id, client_ip, urls, is_stopping: false, asks_for_token };
        stream.write_all(&self.shared.info_line(notice)).await?;
        stream.flush().await?;
        if !self.shared.info.offers_tls || stream.asks_for_tls(&stop).await? {
            stream.start_tls(&stop).await?;
        }
        Session::new(&self.shared, stream, caller, notice).run(stop).await;
        Ok(())
    }

    /// Sends an `INFO` whenever the ports of the site change, until the node stops.
    async fn advertise(&self) {
        let node = &self.shared.router.node;
        let mut events = node.events();
        loop {
            let urls = &info::urls(self.own_url.as_ref(), &node.peers());
            if std::mem::replace(&mut *self.shared.urls.lock(), urls.clone()) != *urls {
                self.shared.router.with(|hub| {
                    let asks_for_token = hub.outboxes.caller().accepts_tokens();
                    hub.outboxes.inform(|client_id| {
                        let notice =
                            Notice { client_id, urls, asks_for_token, ..Notice::default() };
                        self.shared.info_line(&notice)
                    })
                });
            }
            if matches!(events.next().await, Ok(None)) {
                return;
            }
        }
    }
}

impl Port for Nats {
    const NAME: &'static str = "nats";
    const THREAD: &'static str = "zmesh-nats";

    fn defers_tls(&self) -> bool {
        self.tls_mode != TlsMode::First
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
        self.shared.router.node.set_system_label(LABEL, None);
        self.shared.router.with(|hub| hub.awaited.abandon(None));
    }
}
