//! Shell: A port's part in the [election] of the primary, and the events for its subscribers.

mod election;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Notify, broadcast};
use tokio::time::timeout;
use zmesh_mesh::internals::*;
use zmesh_node::Node;

pub(super) use self::election::SILENCE_MAX;
use self::election::{Candidacy, PortAddress, PrimaryElection, PrimarySwitch};
use super::RedisOptions;
use super::health::PortHealth;
use crate::id::NodeId;
use crate::publish::{Bridge, Loss};
use crate::time::Time;
use crate::transport::Address;

/// The name of the primary in Redis's sample configuration.
const USUAL_NAME: &str = "mymaster";
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(500);
/// How many of the names that clients have asked for get events.
const ASKED_MAX: usize = 256;
/// The events by which a subscriber may lag: those of a failover, for each name.
const EVENTS_MAX: usize = 4 * ASKED_MAX;

/// A message for the subscribers of one of Sentinel's channels.
#[derive(Clone)]
pub(super) struct SentinelEvent {
    pub(super) channel: &'static str,
    pub(super) payload: Bytes,
}

/// What a port knows as a Sentinel.
pub(super) struct Sentinel {
    node: Node,
    options: RedisOptions,
    started: Time,
    view: Mutex<SentinelView>,
    events: broadcast::Sender<SentinelEvent>,
    /// Notified when the next announcement should not wait.
    changed: Notify,
}

#[derive(Default)]
struct SentinelView {
    election: PrimaryElection,
    /// The port's own address. On all interfaces, that is where a Sentinel client has reached it.
    address: Option<PortAddress>,
    is_learned: bool,
    since_ms: Option<u64>,
    /// When the port has decided last.
    decided: Option<Time>,
    has_named_itself: bool,
    /// The master names that clients have asked for, the latest last.
    asked: VecDeque<String>,
    /// The primary when this port was last fit, if that was another.
    last_primary: Option<PortAddress>,
}

/// A port, as `SENTINEL` describes it.
pub(super) struct NamedPort {
    pub(super) address: PortAddress,
    pub(super) run_id: String,
}

impl From<SocketAddr> for PortAddress {
    fn from(address: SocketAddr) -> Self {
        Self { host: address.ip().to_canonical().to_string(), port: address.port() }
    }
}

impl From<&Candidacy> for NamedPort {
    fn from(candidacy: &Candidacy) -> Self {
        Self { address: candidacy.address.clone(), run_id: candidacy.run_id.clone() }
    }
}

impl Sentinel {
    pub(super) fn new(node: &Node, options: RedisOptions) -> Self {
        let (view, changed) = Default::default();
        let events = broadcast::Sender::new(EVENTS_MAX);
        Self { node: node.clone(), options, started: node.clock().now(), view, events, changed }
    }

    pub(super) fn subscribe(&self) -> broadcast::Receiver<SentinelEvent> {
        self.events.subscribe()
    }

    /// Whom this port names while it is down, as a Sentinel in a minority does.
    pub(super) fn last_primary(&self) -> Option<PortAddress> {
        self.view.lock().last_primary.clone().filter(|_| !self.options.has_explicit_errors)
    }

    pub(super) fn has_explicit_errors(&self) -> bool {
        self.options.has_explicit_errors
    }

    /// Notes where a Sentinel client has connected. Returns whether the port has learned its address.
    pub(super) fn reached_at(&self, address: SocketAddr) -> bool {
        let mut view = self.view.lock();
        let address = PortAddress::from(address);
        let is_better = |own: &PortAddress| own.is_loopback() && !address.is_loopback();
        let learns = view.is_learned && view.address.as_ref().is_none_or(is_better);
        if learns {
            view.address = Some(address);
            self.changed.notify_one();
        }
        learns
    }

    /// The primary whose replica this port claims to be, if it does.
    pub(super) fn followed(&self) -> Option<PortAddress> {
        let view = self.options.has_one_primary.then(|| self.view.lock())?;
        let (node, primary) = view.election.primary()?;
        (node != self.node.id()).then(|| primary.address.clone())
    }

    /// The primary for a client that has connected to `address`.
    pub(super) fn primary(&self, address: SocketAddr) -> NamedPort {
        let mut view = self.view.lock();
        let reached = PortAddress::from(address);
        let other = view.election.primary().filter(|(node, primary)| {
            *node != self.node.id() && (reached.is_loopback() || !primary.address.is_loopback())
        });
        if let Some((_, primary)) = other {
            return primary.into();
        }
        if !std::mem::replace(&mut view.has_named_itself, true) {
            self.changed.notify_one();
        }
        let address = view.address.clone().filter(|_| !view.is_learned).unwrap_or(reached);
        NamedPort { address, run_id: self.node.incarnation().to_string() }
    }

    /// Whether the port has just started, and may not have heard of the others yet.
    pub(super) fn is_new(&self) -> bool {
        self.node.clock().now() < self.started + 2 * ANNOUNCEMENT_INTERVAL
            && self.sentinels().is_empty()
    }

    /// The other working ports.
    pub(super) fn sentinels(&self) -> Vec<NamedPort> {
        let view = self.view.lock();
        let others = view.election.working().filter(|(node, _)| *node != self.node.id());
        others.map(|(_, it)| it.into()).collect()
    }

    /// The ports that claim to be replicas.
    pub(super) fn replicas(&self) -> Vec<NamedPort> {
        let view = self.view.lock();
        let is_replica =
            |it: &_| self.options.has_one_primary && Some(*it) != view.election.primary();
        view.election.working().filter(is_replica).map(|(_, it)| it.into()).collect()
    }

    /// Makes a master name known, so that its clients get events.
    pub(super) fn remember(&self, name: &str) {
        let asked = &mut self.view.lock().asked;
        asked.retain(|other| other != name);
        if asked.len() == ASKED_MAX {
            asked.pop_front();
        }
        asked.push_back(name.to_owned());
    }

    pub(super) fn names(&self) -> Vec<String> {
        let fixed = [USUAL_NAME.to_owned(), self.node.status().cluster];
        let asked = self.view.lock().asked.clone();
        let mut names = Vec::new();
        for name in self.options.master_names.iter().cloned().chain(fixed).chain(asked) {
            names.extend((!names.contains(&name)).then_some(name));
        }
        names
    }

    /// Exchanges announcements with the other Redis ports, for a port that is bound to `bound`.
    pub(super) async fn run(&self, bound: SocketAddr, health: &PortHealth) {
        self.set_address(bound);
        let bridge = match Bridge::open(&self.node, "sentinel") {
            Ok(bridge) => bridge,
            Err(error) => return tracing::warn!(%error, "Sentinel clients get no failover events"),
        };
        let announce = async {
            let mut has_announced = false;
            loop {
                let own = self.decide(health).filter(|own| {
                    !own.address.is_loopback() || own.machine != self.node.id().as_str()
                });
                if std::mem::replace(&mut has_announced, own.is_some()) || has_announced {
                    // Without a payload, the port withdraws.
                    let payload = own.and_then(|it| serde_json::to_vec(&it).ok());
                    let send = bridge.send(None, payload.unwrap_or_default().into());
                    let _may_be_lost = timeout(ANNOUNCEMENT_INTERVAL, send).await;
                }
                let _elapsed = timeout(ANNOUNCEMENT_INTERVAL, self.changed.notified()).await;
            }
        };
        let listen = async {
            while let Some(received) = poll_fn(|cx| bridge.poll(cx)).await {
                match received {
                    Ok(message) => {
                        self.receive(&message.from, serde_json::from_slice(&message.payload).ok());
                    }
                    Err(Loss::Missed { from, count: 0 }) => self.receive(&from, None),
                    Err(_) => {}
                }
            }
        };
        // After a pause of this process, the waiting announcements must count first.
        tokio::select! {
            biased;
            () = listen => {}
            () = announce => {}
        }
    }

    fn set_address(&self, bound: SocketAddr) {
        let mut view = self.view.lock();
        view.address = if let Some(Address::Tcp { host, port, .. }) = &self.options.advertise {
            let port = if *port == 0 { bound.port() } else { *port };
            Some(PortAddress { host: host.clone(), port })
        } else if bound.ip().is_unspecified() {
            // The roles must be settled although no Sentinel client may ever come.
            let own =
                self.node.address().filter(|it| self.options.has_one_primary && it.is_dialable());
            let host = if let Some(Address::Tcp { host, .. }) = own { Some(host) } else { None };
            host.map(|host| PortAddress { host: host.clone(), port: bound.port() })
        } else {
            Some(bound.into())
        };
        view.is_learned = view.address.is_none();
    }

    fn receive(&self, from: &NodeId, candidacy: Option<Candidacy>) {
        let mut view = self.view.lock();
        // A port on loopback serves only its own machine, as beside each of several services.
        let is_private =
            !view.is_learned && view.address.as_ref().is_some_and(|it| it.is_loopback());
        let is_reachable = |other: &Candidacy| {
            other.machine == self.machine() || !(is_private || other.address.is_loopback())
        };
        let is_news = if let Some(candidacy) = candidacy.filter(is_reachable) {
            view.election.hear(from, candidacy, self.node.clock().now())
        } else {
            let was_working = view.election.working().any(|(node, _)| node == from);
            view.election.lose(from);
            was_working
        };
        if is_news {
            self.changed.notify_one();
        }
    }

    /// Publishes the events that are due, and returns what the port announces.
    fn decide(&self, health: &PortHealth) -> Option<Candidacy> {
        let mut view = self.view.lock();
        let now = self.node.clock().now();
        // The others have replaced a port that was paused, and it must not take over again.
        if view.decided.replace(now).is_some_and(|last| now - last > SILENCE_MAX) {
            view.since_ms = None;
        }
        let address = view.address.clone().filter(|_| !health.is_down());
        view.since_ms =
            address.as_ref().map(|_| view.since_ms.unwrap_or_else(|| self.node.wall().unix_ms()));
        let own = address.zip(view.since_ms).map(|(address, since_ms)| Candidacy {
            address,
            since_ms,
            machine: self.machine(),
            has_named_itself: view.has_named_itself,
            run_id: self.node.incarnation().to_string(),
        });
        match own.clone() {
            Some(own) => _ = view.election.hear(self.node.id(), own, now),
            None => view.election.lose(self.node.id()),
        }
        let failovers = view.election.decide(now);
        if health.is_fit() {
            let other = view.election.primary().filter(|(node, _)| *node != self.node.id());
            view.last_primary = other.map(|(_, it)| it.address.clone());
        }
        drop(view);
        failovers.iter().for_each(|failover| self.publish(failover));
        own
    }

    fn publish(&self, PrimarySwitch { from, to, has_failed }: &PrimarySwitch) {
        let [from, to] = [from, to].map(|it| format!("{} {}", it.host, it.port));
        if self.events.receiver_count() > 0 {
            tracing::info!(from, to, "Sentinel clients are sent to another Redis port");
        }
        for name in self.names() {
            let events = [
                has_failed.then(|| ("+sdown", format!("master {name} {from}"))),
                has_failed.then(|| ("+odown", format!("master {name} {from} #quorum 1/1"))),
                Some(("+switch-master", format!("{name} {from} {to}"))),
            ];
            for (channel, payload) in events.into_iter().flatten() {
                let _no_subscriber =
                    self.events.send(SentinelEvent { channel, payload: payload.into() });
            }
        }
    }

    /// Names the node's machine. If that is unknown, no other port counts as sharing it.
    fn machine(&self) -> String {
        match self.node.address() {
            Some(address) if address.is_local() => String::new(),
            Some(address @ Address::Tcp { host, .. }) if address.is_dialable() => host.clone(),
            Some(_) | None => self.node.id().to_string(),
        }
    }
}
