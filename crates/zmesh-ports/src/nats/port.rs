//! Shell: The NATS protocol as a [`Port`]: greets clients, and keeps them informed of other ports.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::hub::Hub;
use super::info::{self, Info, LABEL, Notice};
use super::router::Router;
use super::session::{NO_SLOT, Session};
use super::{Options, frame};
use crate::node::Node;
use crate::port::caller::Caller;
use crate::port::problem::Problem;
use crate::port::tls::{Certificate, HANDSHAKE_TIMEOUT};
use crate::port::{Connection, Port};
use crate::publish::Bridge;

/// The NATS port.
pub(crate) struct Nats {
    pub(super) router: Arc<Router>,
    pub(super) info: Info,
    certificate: Option<Certificate>,
    tls_first: bool,
    /// The `host:port` at which this port is advertised.
    own_url: Option<String>,
    urls: Mutex<Vec<String>>,
}

impl Nats {
    /// Creates the port that listens on `address`. `caller` is the port's own.
    pub(crate) fn new(
        node: &Node,
        bridge: Bridge,
        options: Options,
        certificate: Option<Certificate>,
        address: SocketAddr,
        caller: Caller,
    ) -> Self {
        let id = node.unique_id();
        let info = Info {
            server_id: format!("{id:016X}"),
            server_name: node.id().to_string(),
            address,
            payload_max: options.payload_max,
            needs_token: caller.needs_token(),
            needs_tls: certificate.is_some(),
            needs_certificate: options.client_ca.is_some(),
        };
        let own_url = options.advertise.or_else(|| info::own_url(address, node.address()));
        node.set_system_label(LABEL, own_url.clone());
        let router = Arc::new(Router::new(node, bridge, Hub::new(caller, id)));
        let (tls_first, urls) = (options.tls_first, Mutex::default());
        Self { router, info, certificate, tls_first, own_url, urls }
    }

    /// The ports at which clients may reconnect.
    pub(super) fn urls(&self) -> Vec<String> {
        self.urls.lock().clone()
    }

    async fn greet(&self, Connection { stream, caller, stop }: Connection<'_>) -> io::Result<()> {
        let client_ip = stream.get_ref().peer_addr().ok().map(|address| address.ip());
        let urls = &self.urls();
        let notice = &Notice { client_id: caller.id(), client_ip, urls, is_stopping: false };
        let line = self.info.line(notice);
        let Some(certificate) = &self.certificate else {
            write(stream, &line).await?;
            Session::new(self, stream, caller, notice).run(stop).await;
            return Ok(());
        };
        let (before, after) = line.split_at(if self.tls_first { 0 } else { line.len() });
        write(stream, before).await?;
        let mut stream =
            timeout(HANDSHAKE_TIMEOUT, certificate.acceptor().accept(stream)).await??;
        write(&mut stream, after).await?;
        Session::new(self, &mut stream, caller, notice).run(stop).await;
        stream.shutdown().await
    }

    /// Sends an `INFO` whenever the ports of the site change, until the node stops.
    async fn advertise(&self) {
        let node = &self.router.node;
        let mut events = node.events();
        loop {
            let urls = &info::urls(self.own_url.as_ref(), &node.peers());
            if std::mem::replace(&mut *self.urls.lock(), urls.clone()) != *urls {
                self.router.with(|hub| {
                    hub.outboxes.inform(|client_id| {
                        self.info.line(&Notice { client_id, urls, ..Notice::default() })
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

    async fn serve(&self, connection: Connection<'_>) {
        if let Err(error) = self.greet(connection).await {
            tracing::debug!(%error, "NATS: a connection failed");
        }
    }

    fn refusal(&self, _: &Problem) -> Bytes {
        if self.certificate.is_some() { Bytes::new() } else { frame::error(NO_SLOT).into() }
    }

    async fn background(self: Arc<Self>, _: SocketAddr) {
        tokio::join!(self.router.receive(), self.router.forget_withdrawn(), self.advertise());
    }
}

impl Drop for Nats {
    fn drop(&mut self) {
        self.router.node.set_system_label(LABEL, None);
        self.router.with(|hub| hub.awaited.abandon(None));
    }
}

async fn write(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}
