//! Shell: The state shared by all connections of a Redis port.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use zmesh_node::Node;
use zmesh_node::internals::*;

use super::clients::Clients;
use super::health::PortHealth;
use super::notifications::NotificationFeeds;
use super::outage::OutageStyle;
use super::primary::Sentinel;
use super::slow_log::SlowLog;
use super::statistics::Statistics;
use super::store::Store;
use super::topics::Topics;
use super::waiters::Waiters;
use super::{RedisOptions, Sources};
use crate::access::{Identity, Verb};
use crate::kv::Kv;
use crate::kv::redis::reply::Answer;
use crate::log::Log;
use crate::port::PerIdentity;
use crate::port::credentials::rights_of;
use crate::port::problem::Problem;

/// The maximum number of clients, as in Redis.
pub(super) const CONNECTIONS_MAX: usize = 10_000;

/// The handles of one identity, and the registries that every session uses.
pub(super) struct Shared {
    pub(super) node: Node,
    pub(super) store: Store,
    pub(super) sources: Arc<Sources>,
    pub(super) topics: Topics,
    pub(super) notifications: NotificationFeeds,
    /// The store's handle with the node's own rights, and its feed of committed messages.
    pub(super) messages: Arc<(Kv, NotificationFeeds)>,
    pub(super) outage: OutageStyle,
    pub(super) sentinel: Arc<Sentinel>,
    pub(super) waiters: Arc<Waiters>,
    pub(super) health: Arc<PortHealth>,
    pub(super) slow_log: Arc<SlowLog>,
    pub(super) clients: Arc<Mutex<Clients>>,
    pub(super) statistics: Arc<Mutex<Statistics>>,
    pub(super) tcp_port: Arc<OnceLock<u16>>,
}

impl Shared {
    /// Creates the registries, with the node's own handles.
    fn new(node: &Node, kv: Kv, log: Log, options: RedisOptions) -> Self {
        let outage =
            if options.has_explicit_errors { OutageStyle::Explicit } else { OutageStyle::AsRedis };
        let log = outage.delay().into_iter().fold(log, Log::with_timeout);
        Self {
            node: node.clone(),
            store: Store::new(kv.clone(), outage.delay()),
            messages: Arc::new((kv, NotificationFeeds::default())),
            outage,
            sentinel: Arc::new(Sentinel::new(node, options)),
            sources: Arc::default(),
            topics: Topics::new(log),
            notifications: NotificationFeeds::default(),
            waiters: Arc::default(),
            health: Arc::default(),
            slow_log: Arc::default(),
            clients: Arc::new(Mutex::new(Clients::new(node))),
            statistics: Arc::default(),
            tcp_port: Arc::default(),
        }
    }

    /// Fails if the policy restricts the identity, and records the denial.
    pub(super) fn require_administrator(&self, command: &str) -> Answer<()> {
        let allowed = rights_of(&self.node).check_unrestricted(Verb::Write, command);
        Ok(allowed
            .inspect_err(|denied| self.node.access().denied(denied))
            .map_err(Problem::from)?)
    }

    fn on_behalf_of(&self, identity: &Identity) -> Self {
        Self {
            node: self.node.on_behalf_of(identity.clone()),
            store: self.store.on_behalf_of(identity),
            sources: Arc::clone(&self.sources),
            topics: self.topics.on_behalf_of(identity),
            notifications: NotificationFeeds::default(),
            messages: Arc::clone(&self.messages),
            outage: self.outage,
            sentinel: Arc::clone(&self.sentinel),
            waiters: Arc::clone(&self.waiters),
            health: Arc::clone(&self.health),
            slow_log: Arc::clone(&self.slow_log),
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
    pub(super) fn new(node: &Node, kv: Kv, log: Log, options: RedisOptions) -> Self {
        Self { own: Shared::new(node, kv, log, options), of_callers: PerIdentity::default() }
    }

    pub(super) fn of(&self, identity: &Identity) -> Arc<Shared> {
        self.of_callers.get(identity, |identity| self.own.on_behalf_of(identity))
    }
}
