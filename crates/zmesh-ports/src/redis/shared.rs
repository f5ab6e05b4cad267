//! Shell: The state shared by all connections of a Redis port.

use std::sync::OnceLock;

use parking_lot::Mutex;

use super::clients::Clients;
use super::sources::Sources;
use super::statistics::Statistics;
use super::store::Store;
use super::topics::Topics;
use super::waiters::Waiters;
use crate::kv::Kv;
use crate::log::Log;
use crate::node::Node;

/// The maximum number of clients, as in Redis.
pub(super) const CONNECTIONS_MAX: usize = 10_000;

/// The handles and registries that every session uses.
pub(super) struct Shared {
    pub(super) node: Node,
    pub(super) store: Store,
    pub(super) sources: Sources,
    pub(super) topics: Topics,
    pub(super) waiters: Waiters,
    pub(super) clients: Mutex<Clients>,
    pub(super) statistics: Mutex<Statistics>,
    pub(super) tcp_port: OnceLock<u16>,
}

impl Shared {
    pub(super) fn new(node: &Node, (kv, log): (Kv, Log)) -> Self {
        let (node, store, topics) = (node.clone(), Store::new(kv), Topics::new(log));
        let (waiters, clients, statistics, tcp_port) = Default::default();
        Self {
            node,
            store,
            sources: Sources::default(),
            topics,
            waiters,
            clients,
            statistics,
            tcp_port,
        }
    }
}
