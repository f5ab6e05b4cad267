//! Shell: The state shared by all connections of a Redis port.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::clients::Clients;
use super::sources::Sources;
use super::statistics::Statistics;
use super::store::Store;
use super::topics::Topics;
use super::waiters::Waiters;
use crate::access::Identity;
use crate::kv::Kv;
use crate::log::Log;
use crate::node::Node;
use crate::port::per_identity::PerIdentity;

/// The maximum number of clients, as in Redis.
pub(super) const CONNECTIONS_MAX: usize = 10_000;

/// The handles of one identity, and the registries that every session uses.
pub(super) struct Shared {
    pub(super) node: Node,
    pub(super) store: Store,
    pub(super) sources: Arc<Sources>,
    pub(super) topics: Topics,
    pub(super) waiters: Arc<Waiters>,
    pub(super) clients: Arc<Mutex<Clients>>,
    pub(super) statistics: Arc<Mutex<Statistics>>,
    pub(super) tcp_port: Arc<OnceLock<u16>>,
}

impl Shared {
    /// Creates the registries, with the node's own handles.
    fn new(node: &Node, kv: Kv, log: Log) -> Self {
        let (node, store, topics) = (node.clone(), Store::new(kv), Topics::new(log));
        let (sources, waiters, clients, statistics, tcp_port) = Default::default();
        Self { node, store, sources, topics, waiters, clients, statistics, tcp_port }
    }

    fn on_behalf_of(&self, identity: &Identity) -> Self {
        Self {
            node: self.node.on_behalf_of(identity.clone()),
            store: self.store.on_behalf_of(identity),
            sources: Arc::clone(&self.sources),
            topics: self.topics.on_behalf_of(identity),
            waiters: Arc::clone(&self.waiters),
            clients: Arc::clone(&self.clients),
            statistics: Arc::clone(&self.statistics),
            tcp_port: Arc::clone(&self.tcp_port),
        }
    }
}

/// The [`Shared`] of the port itself, and of each identity.
pub(super) struct Handles {
    /// No command of a client runs with these.
    pub(super) own: Shared,
    of_callers: PerIdentity<Shared>,
}

impl Handles {
    pub(super) fn new(node: &Node, kv: Kv, log: Log) -> Self {
        Self { own: Shared::new(node, kv, log), of_callers: PerIdentity::default() }
    }

    pub(super) fn of(&self, identity: &Identity) -> Arc<Shared> {
        self.of_callers.get(identity, |identity| self.own.on_behalf_of(identity))
    }
}
