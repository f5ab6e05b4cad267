//! Shell: The Redis protocol as a [`Port`].

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use zmesh_node::Node;

use super::session::{self, NO_SLOT};
use super::shared::{CONNECTIONS_MAX, Handles, Shared};
use super::{RedisOptions, all_clients};
use crate::kv::Kv;
use crate::kv::redis::reply::Reply;
use crate::log::Log;
use crate::port::problem::Problem;
use crate::port::{Connection, Port};

/// The Redis port.
pub(crate) struct Redis(Handles);

impl Redis {
    pub(crate) fn new(node: &Node, kv: Kv, log: Log, options: RedisOptions) -> Self {
        Self(Handles::new(node, kv, log, options))
    }
}

impl Port for Redis {
    const NAME: &'static str = "redis";
    const THREAD: &'static str = "zmesh-redis";
    const CONNECTIONS_MAX: usize = CONNECTIONS_MAX;

    async fn serve(&self, connection: Connection<'_>) {
        session::serve(&self.0, connection).await;
    }

    fn refusal(&self, _: &Problem) -> Bytes {
        let mut out = BytesMut::new();
        Reply::from(NO_SLOT).write(false, &mut out);
        out.freeze()
    }

    /// Wakes blocked clients, follows the leader, and answers other ports.
    async fn background(self: Arc<Self>, address: SocketAddr) {
        let Shared { node, store, waiters, health, clients, tcp_port, sentinel, outage, .. } =
            &self.0.own;
        tcp_port.get_or_init(|| address.port());
        tokio::join!(
            waiters.watch(&self.0.own.messages.0, outage.delay().unwrap_or_default()),
            sentinel.run(address, health),
            waiters.coordinate(node),
            health.follow(store.kv.client(), clients),
            all_clients::serve(node, clients),
        );
    }
}
