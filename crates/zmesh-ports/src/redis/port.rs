//! Shell: The state shared by all connections of a Redis port.

use std::sync::Arc;

use parking_lot::Mutex;

use super::clients::Clients;
use super::socket::Memory;
use super::store::Store;
use super::topics::Topics;
use super::waiters::Waiters;
use crate::kv::Kv;
use crate::log::Log;
use crate::node::Node;
use crate::port::tokens::Tokens;
use crate::simple::connection::Traffic;

/// The handles, registries and limits that every session uses.
pub(crate) struct Port {
    pub(super) node: Node,
    pub(super) store: Store,
    pub(super) topics: Topics,
    pub(super) waiters: Waiters,
    pub(super) clients: Mutex<Clients>,
    pub(super) memory: Memory,
    pub(super) passwords: Option<Tokens>,
    pub(super) traffic: Traffic,
}

impl Port {
    pub(crate) fn new(
        node: &Node,
        (kv, log): (Kv, Log),
        passwords: Option<Tokens>,
        traffic: Traffic,
    ) -> Self {
        let (node, store, topics) = (node.clone(), Store::new(kv), Topics::new(log));
        let (waiters, clients, memory) = Default::default();
        Self { node, store, topics, waiters, clients, memory, passwords, traffic }
    }

    /// Deletes expired keys and wakes blocked clients until the future is dropped.
    pub(crate) async fn maintain(self: Arc<Self>) {
        tokio::join!(self.store.sweep(), self.waiters.watch(&self.store.kv));
    }
}
