//! The listening side of links: tracks which peers are connected and detects silent ones.
//!
//! A listening socket never reports that a peer is gone, so presence is derived from messages only:
//! a peer joins by handshake, stays by sending messages, and leaves by goodbye, by timeout, or when
//! another incarnation replaces it.
//!
//! # Conflicting handshakes
//!
//! Incarnations are random numbers and have no order, so conflicts are decided by activity:
//!
//! | the id is held by | and | the handshake is |
//! |---|---|---|
//! | no peer | | accepted |
//! | the same incarnation, same route | | accepted again; no join or leave |
//! | the same incarnation, newer route | not silent | ignored: it was sent before that route's |
//! | the same incarnation, other route | otherwise | `Left(ConnectionLost)`, `Joined` |
//! | another incarnation | the handshake is from one that it has replaced | refused, `Stale` |
//! | another incarnation | silent for 1.5 ping intervals, and after a probe | `Left(Superseded)`, `Joined` |
//! | another incarnation | otherwise | refused, `DuplicateId`; the holder is probed |
//!
//! The probe is a `HelloAgain`. Silence alone proves nothing, because the holder may ping more
//! slowly than this node expects.
//!
//! Pure: time enters as `now`, effects leave through [`Listener::poll_output`]. One timer serves
//! all peers, and recording activity costs one lookup. Invariant: the `Joined` and `Left` outputs
//! of one node alternate, starting with `Joined`; a peer is known by route and by id exactly
//! between them.

mod ghosts;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use zmesh_base::{Incarnation, NodeId, SmallMap, Time, earliest};
use zmesh_transport::transport::RoutingId;

use super::heartbeat::Heartbeat;
use super::identity::{Identity, LeaveReason, PeerInfo, labels_within_limits};
use crate::wire::handshake::{Handshake, Refusal, RefuseReason};
use crate::wire::system::{KnownPeers, LabelsUpdate, Ping, System};

/// Replaced incarnations remembered per node.
const PAST_INCARNATIONS_MAX: usize = 16;
/// Unknown routes remembered, so that each gets at most one `HelloAgain` per second.
const UNKNOWN_ROUTES_MAX: usize = 256;
/// Minimum time between two `HelloAgain` messages to one unknown route.
const HELLO_AGAIN_INTERVAL: Duration = Duration::from_secs(1);

/// Limits of a listener.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Options {
    /// Maximum number of joined peers [default: 4,096]. Larger: more memory, about a kilobyte plus
    /// the labels per peer. Smaller: peers are refused.
    pub peers_max: usize,
    /// Nodes that the application refuses [default: none].
    pub denied: BTreeSet<NodeId>,
}

impl Default for Options {
    fn default() -> Self {
        Self { peers_max: 4_096, denied: BTreeSet::new() }
    }
}

/// The state machine of all inbound links. The [module](self) documents how peers join and leave.
#[derive(Debug)]
pub struct Listener {
    identity: Arc<Identity>,
    heartbeat: Heartbeat,
    options: Options,
    /// The joined peers, looked up on every message. A hash map would need a DoS-resistant hash,
    /// because unauthenticated peers choose the routing ids; a tree is faster than that.
    peers: BTreeMap<RoutingId, JoinedDialer>,
    routes: BTreeMap<NodeId, RoutingId>,
    /// The expiry queue, with one entry per peer. An entry's time may be earlier than the peer's
    /// actual expiry, because it is updated only when it comes due, not on every message.
    expiries: BTreeSet<(Time, RoutingId)>,
    checked: Time,
    /// Whether the last check was deferred because this process had been paused.
    deferred: bool,
    /// No peer times out before this time.
    no_ghosts_before: Time,
    incarnations: Incarnations,
    unknown_routes: SmallMap<RoutingId, Time>,
    stopping: bool,
    outputs: VecDeque<Output>,
}

impl Listener {
    /// Creates a listener without peers.
    pub fn new(now: Time, identity: Arc<Identity>, heartbeat: Heartbeat, options: Options) -> Self {
        let incarnations = Incarnations::new(options.peers_max.saturating_mul(2));
        Self {
            identity,
            heartbeat,
            options,
            peers: BTreeMap::new(),
            routes: BTreeMap::new(),
            expiries: BTreeSet::new(),
            checked: now,
            deferred: false,
            no_ghosts_before: now,
            incarnations,
            unknown_routes: SmallMap::new(),
            stopping: false,
            outputs: VecDeque::new(),
        }
    }

    /// Handles one input; its effects are read with [`Self::poll_output`].
    ///
    /// [`Input::Timeout`] may be passed at any time and only does what is due. Pass received
    /// messages first; otherwise a pause of this process is mistaken for silent peers.
    pub fn handle(&mut self, now: Time, input: Input) {
        match input {
            Input::Alive { route } => self.record_activity(now, route),
            Input::Closed { reason } => {
                self.event(ListenerEvent::Closed { reason });
                self.leave_all(LeaveReason::Closed);
            }
            Input::Denied(denied) => self.deny(denied),
            Input::Identity(identity) => self.set_identity(identity),
            Input::Refused { route, node, reason } => self.refuse(route, node, reason),
            Input::NotReady => {
                self.event(ListenerEvent::NotReady);
                self.leave_all(LeaveReason::ConnectionLost);
            }
            Input::Ready => {
                self.stopping = false;
                self.event(ListenerEvent::Ready);
            }
            Input::Stop => {
                self.stopping = true;
                self.send_all(&System::Goodbye);
                self.leave_all(LeaveReason::Stopped);
            }
            Input::System { route, message } => self.system(now, route, message),
            Input::Timeout => self.check(now),
            Input::Unreachable { route } => self.leave(route, LeaveReason::ConnectionLost),
        }
    }

    /// Returns the next effect. Effects must be performed in this order.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When [`Input::Timeout`] is due: at the earliest expiry, but at most one health check
    /// interval after the last check. `None` while no peer has joined.
    #[inline]
    pub fn poll_timeout(&self) -> Option<Time> {
        let &(expiry, _) = self.expiries.first()?;
        let expiry = expiry.max(self.no_ghosts_before);
        earliest(Some(expiry), Some(self.checked + self.heartbeat.health_check_interval))
    }

    /// The peer with this id, if it is joined.
    pub fn peer(&self, node: &NodeId) -> Option<(RoutingId, &PeerInfo)> {
        let route = *self.routes.get(node)?;
        self.peers.get(&route).map(|peer| (route, &peer.info))
    }

    /// The peer on a route, if it is joined. An envelope with a different incarnation is not from
    /// this peer.
    pub fn peer_at(&self, route: RoutingId) -> Option<&PeerInfo> {
        self.peers.get(&route).map(|peer| &peer.info)
    }

    /// Whether the peer on this route has been silent long enough for another process to take over
    /// its name.
    pub fn is_silent(&self, now: Time, route: RoutingId) -> bool {
        self.peers.get(&route).is_none_or(|peer| {
            now.saturating_since(peer.last_seen) >= self.heartbeat.takeover_after()
        })
    }

    /// Records `incarnation` as the current holder of the name `node`, even if we only dialed that
    /// node. The previous holder cannot take the name from it.
    pub fn began(&mut self, node: &NodeId, incarnation: Incarnation) {
        self.incarnations.record(node, incarnation);
    }

    /// Allows a replaced incarnation to use its name again.
    pub fn forgive(&mut self, node: &NodeId, incarnation: Incarnation) {
        self.incarnations.forgive(node, incarnation);
    }

    /// Whether `incarnation` has been replaced by another incarnation of `node`.
    pub fn has_replaced(&self, node: &NodeId, incarnation: Incarnation) -> bool {
        self.incarnations.is_past(node, incarnation)
    }

    /// All joined peers, in the order of their ids.
    pub fn peers(&self) -> impl Iterator<Item = (RoutingId, &PeerInfo)> {
        self.routes.keys().filter_map(|node| self.peer(node))
    }

    /// How many peers are joined.
    pub fn len(&self) -> usize {
        self.peers.len()
    }

    /// Whether no peer has joined.
    pub fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    fn system(&mut self, now: Time, route: RoutingId, message: System) {
        match message {
            System::Goodbye => self.leave(route, LeaveReason::Goodbye),
            System::Hello(handshake) => self.hello(now, route, handshake),
            System::Labels(update) => self.labels(now, route, update),
            System::Peers(known) => {
                self.record_activity(now, route);
                if let Some(peer) = self.peers.get(&route) {
                    let node = peer.info.node.clone();
                    self.outputs.push_back(Output::Peers { node, known });
                }
            }
            System::Ping(ping) => {
                self.record_activity(now, route);
                if let Some(peer) = self.peers.get(&route) {
                    let missed_update = peer.revision < ping.revision;
                    let number = ping.number;
                    let revision = self.identity.revision;
                    self.send(route, System::Pong(Ping { number, revision, ticks: 0 }));
                    if missed_update {
                        self.send(route, System::HelloAgain);
                    }
                }
            }
            // Only listeners send these; ignore them from a dialer.
            System::HelloAgain | System::Pong(_) | System::Refuse(_) | System::Welcome(_) => {}
        }
    }

    fn hello(&mut self, now: Time, route: RoutingId, handshake: Handshake) {
        // After a pause, the connections are read in turn, so an abandoned one can come last.
        if let Some((holder, _)) = self.peer(&handshake.node)
            && route.is_older_than(holder)
            && !self.is_silent(now, holder)
        {
            return;
        }
        match self.admit(now, route, &handshake) {
            Err(reason) => {
                self.refuse(route, handshake.node.clone(), reason);
                if reason == RefuseReason::DuplicateId {
                    self.probe(now, &handshake.node);
                }
            }
            Ok(()) => {
                let revision = handshake.revision;
                self.join(now, route, PeerInfo::from(handshake), revision);
                self.send(route, System::Welcome(self.identity.handshake()));
            }
        }
    }

    /// Asks the holder of a name for a sign of life. Sending also reveals a closed connection.
    fn probe(&mut self, now: Time, node: &NodeId) {
        let Some(&route) = self.routes.get(node) else { return };
        let Some(peer) = self.peers.get_mut(&route) else { return };
        // A dialer that has just repeated its handshake does not answer.
        let would_answer = now.saturating_since(peer.last_seen) >= self.heartbeat.ping_interval;
        if would_answer && peer.unanswered_probe().is_none() {
            peer.probed = Some(now);
        }
        self.send(route, System::HelloAgain);
    }

    fn has_ignored_probe(&self, now: Time, route: RoutingId) -> bool {
        let probed = self.peers.get(&route).and_then(JoinedDialer::unanswered_probe);
        probed.is_some_and(|at| now.saturating_since(at) >= self.heartbeat.ping_interval / 4)
    }

    fn refuse(&mut self, route: RoutingId, node: NodeId, reason: RefuseReason) {
        // If the refused peer had already joined on this route, remove it.
        if self.peers.get(&route).is_some_and(|peer| peer.info.node == node) {
            self.leave(route, LeaveReason::Refused);
        }
        self.event(ListenerEvent::ClientRefused { node, reason });
        self.send(route, System::Refuse(Refusal { reason }));
    }

    fn admit(
        &self,
        now: Time,
        route: RoutingId,
        handshake: &Handshake,
    ) -> Result<(), RefuseReason> {
        if self.stopping {
            return Err(RefuseReason::Stopping);
        }
        self.identity.admits(handshake)?;
        if self.options.denied.contains(&handshake.node) {
            return Err(RefuseReason::Application);
        }
        match self.peer(&handshake.node) {
            Some((_, holder)) if holder.incarnation == handshake.incarnation => Ok(()),
            Some(_) if self.has_replaced(&handshake.node, handshake.incarnation) => {
                Err(RefuseReason::Stale)
            }
            Some((holder, _)) => {
                if self.is_silent(now, holder) && self.has_ignored_probe(now, holder) {
                    Ok(())
                } else {
                    Err(RefuseReason::DuplicateId)
                }
            }
            None if self.len() >= self.options.peers_max && !self.peers.contains_key(&route) => {
                Err(RefuseReason::Capacity)
            }
            None => Ok(()),
        }
    }

    /// Joins the peer on this route, replacing any previous holder of the route or of the name.
    fn join(&mut self, now: Time, route: RoutingId, info: PeerInfo, revision: u64) {
        if self.refresh(now, route, &info, revision) {
            return;
        }
        if let Some((old_route, old)) = self.peer(&info.node) {
            let reason = if old.incarnation == info.incarnation {
                LeaveReason::ConnectionLost
            } else {
                LeaveReason::Superseded
            };
            self.leave(old_route, reason);
        }
        // Routes are never reused, so any other peer that had joined on this route is gone.
        self.leave(route, LeaveReason::Superseded);
        self.incarnations.record(&info.node, info.incarnation);
        self.unknown_routes.remove(&route);
        if self.peers.is_empty() {
            self.checked = now;
        }
        let expiry = self.heartbeat.ghost_at(now);
        self.expiries.insert((expiry, route));
        self.routes.insert(info.node.clone(), route);
        let peer = JoinedDialer {
            info: info.clone(),
            revision,
            last_seen: now,
            probed: None,
            entry: expiry,
        };
        self.peers.insert(route, peer);
        self.assert_consistent();
        let node = info.node.clone();
        self.outputs.push_back(Output::Joined { route, peer: info });
        self.event(ListenerEvent::ClientJoined { node });
    }

    /// Handles a repeated handshake from the peer that is joined on this route. Returns `false` if
    /// `info` does not describe that peer.
    fn refresh(&mut self, now: Time, route: RoutingId, info: &PeerInfo, revision: u64) -> bool {
        let Some(peer) = self.peers.get_mut(&route) else { return false };
        if (&peer.info.node, peer.info.incarnation) != (&info.node, info.incarnation) {
            return false;
        }
        peer.last_seen = now;
        peer.revision = revision;
        if peer.info != *info {
            peer.info = info.clone();
            self.labels_changed(route, info.clone());
        }
        true
    }

    fn leave(&mut self, route: RoutingId, reason: LeaveReason) {
        let Some(peer) = self.peers.remove(&route) else { return };
        let node = peer.info.node;
        self.routes.remove(&node);
        self.expiries.remove(&(peer.entry, route));
        self.assert_consistent();
        self.outputs.push_back(Output::Left { route, node: node.clone(), reason });
        self.event(ListenerEvent::ClientLeft { node, reason });
    }

    fn leave_all(&mut self, reason: LeaveReason) {
        let routes: Vec<_> = self.routes.values().copied().collect();
        for route in routes {
            self.leave(route, reason);
        }
    }

    fn assert_consistent(&self) {
        debug_assert_eq!(self.routes.len(), self.peers.len(), "a peer is known by route and by id");
        debug_assert_eq!(self.expiries.len(), self.peers.len(), "each peer has one expiry");
    }

    fn labels(&mut self, now: Time, route: RoutingId, update: LabelsUpdate) {
        self.record_activity(now, route);
        let Some(peer) = self.peers.get_mut(&route) else { return };
        if update.revision <= peer.revision || !labels_within_limits(&update.labels) {
            return;
        }
        peer.revision = update.revision;
        if peer.info.labels != update.labels {
            peer.info.labels = update.labels;
            let info = peer.info.clone();
            self.labels_changed(route, info);
        }
    }

    fn labels_changed(&mut self, route: RoutingId, peer: PeerInfo) {
        let node = peer.node.clone();
        self.outputs.push_back(Output::Labels { route, peer });
        self.event(ListenerEvent::ClientLabels { node });
    }

    fn set_identity(&mut self, identity: Arc<Identity>) {
        let before = std::mem::replace(&mut self.identity, identity);
        // Only a handshake message carries an address; repeating it is harmless.
        if before.address != self.identity.address {
            self.send_all(&System::Welcome(self.identity.handshake()));
        } else if before.revision < self.identity.revision {
            self.send_all(&System::Labels(self.identity.labels_update()));
        }
    }

    fn deny(&mut self, denied: BTreeSet<NodeId>) {
        let expelled: Vec<_> =
            denied.iter().filter_map(|node| self.routes.get(node).copied()).collect();
        self.options.denied = denied;
        for route in expelled {
            self.leave(route, LeaveReason::Refused);
            self.send(route, System::Refuse(Refusal { reason: RefuseReason::Application }));
        }
    }

    /// Asks an unknown route for a handshake, rate-limited. If there are too many such routes, some
    /// get no response.
    fn request_handshake(&mut self, now: Time, route: RoutingId) {
        if self.stopping || self.unknown_routes.get(&route).is_some_and(|next| now < *next) {
            return;
        }
        if self.unknown_routes.len() >= UNKNOWN_ROUTES_MAX {
            self.unknown_routes.retain(|_, next| now < *next);
        }
        if self.unknown_routes.len() < UNKNOWN_ROUTES_MAX {
            self.unknown_routes.insert(route, now + HELLO_AGAIN_INTERVAL);
            self.send(route, System::HelloAgain);
        }
    }

    fn send_all(&mut self, message: &System) {
        let routes = self.routes.values();
        let sends = routes.map(|route| Output::Send { route: *route, message: message.clone() });
        self.outputs.extend(sends);
    }

    fn send(&mut self, route: RoutingId, message: System) {
        self.outputs.push_back(Output::Send { route, message });
    }

    fn event(&mut self, event: ListenerEvent) {
        self.outputs.push_back(Output::Event(event));
    }
}

/// An input to a [`Listener`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Input {
    /// A valid non-system envelope arrived on this route. If its sender claims a different
    /// incarnation than [`Listener::peer_at`] returns, it does not count as activity of that peer.
    Alive {
        /// The route it arrived on.
        route: RoutingId,
    },
    /// The listener can never be used again.
    Closed {
        /// A human-readable reason.
        reason: String,
    },
    /// Replaces the set of nodes that the application refuses. Joined ones are disconnected.
    Denied(BTreeSet<NodeId>),
    /// Our labels or our address changed.
    Identity(Arc<Identity>),
    /// The node stopped listening; all routes are closed.
    NotReady,
    /// The node is listening.
    Ready,
    /// The node refuses the peer on this route, for a reason that the listener cannot check itself.
    Refused {
        /// The route.
        route: RoutingId,
        /// The name of the refused peer.
        node: NodeId,
        /// The reason for the refusal.
        reason: RefuseReason,
    },
    /// The node is leaving: send a goodbye to all peers, and refuse new ones until `Ready`.
    Stop,
    /// A system message arrived.
    System {
        /// The route it arrived on.
        route: RoutingId,
        /// The message.
        message: System,
    },
    /// The time returned by [`Listener::poll_timeout`] has been reached.
    Timeout,
    /// The transport has no connection for this route. Optional: it only speeds up failure
    /// detection.
    Unreachable {
        /// The route.
        route: RoutingId,
    },
}

/// An effect requested by a [`Listener`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Output {
    /// A notification for observers; no action is required.
    Event(ListenerEvent),
    /// The peer is routable from here on.
    Joined {
        /// The peer's route.
        route: RoutingId,
        /// The peer.
        peer: PeerInfo,
    },
    /// The peer announced new labels or a new address.
    Labels {
        /// The peer's route.
        route: RoutingId,
        /// The peer with its new labels.
        peer: PeerInfo,
    },
    /// The peer is not routable from here on; requests in flight to it have failed.
    Left {
        /// The peer's former route.
        route: RoutingId,
        /// The peer's name.
        node: NodeId,
        /// Why the peer left.
        reason: LeaveReason,
    },
    /// A joined peer sent its list of known peers.
    Peers {
        /// The peer.
        node: NodeId,
        /// The list.
        known: KnownPeers,
    },
    /// Send a message. Drop it if the transport does not accept it: important messages are
    /// repeated.
    Send {
        /// The destination.
        route: RoutingId,
        /// The message.
        message: System,
    },
}

/// An event of the listener or its peers, for observers.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ListenerEvent {
    /// A peer has joined; its welcome is sent next.
    ClientJoined {
        /// The peer.
        node: NodeId,
    },
    /// A peer announced new labels.
    ClientLabels {
        /// The peer.
        node: NodeId,
    },
    /// A peer has left.
    ClientLeft {
        /// The peer.
        node: NodeId,
        /// Why the peer left.
        reason: LeaveReason,
    },
    /// A handshake was refused.
    ClientRefused {
        /// The name announced in the handshake.
        node: NodeId,
        /// The reason for the refusal.
        reason: RefuseReason,
    },
    /// The listener can never be used again.
    Closed {
        /// A human-readable reason.
        reason: String,
    },
    /// The node stopped listening.
    NotReady,
    /// The node is listening.
    Ready,
}

#[derive(Debug)]
struct JoinedDialer {
    info: PeerInfo,
    /// Revision of the labels last received from this incarnation of the peer.
    revision: u64,
    last_seen: Time,
    /// When it was first probed during its latest silence.
    probed: Option<Time>,
    /// The time in the peer's entry in `expiries`.
    entry: Time,
}

impl JoinedDialer {
    /// When the peer was probed, unless it has sent anything since.
    fn unanswered_probe(&self) -> Option<Time> {
        self.probed.filter(|probed| *probed > self.last_seen)
    }
}

/// The replaced incarnations of each node. Nodes are evicted in the order of their first join.
#[derive(Debug)]
struct Incarnations {
    nodes: BTreeMap<NodeId, PastIncarnations>,
    order: VecDeque<NodeId>,
    nodes_max: usize,
}

#[derive(Debug)]
struct PastIncarnations {
    current: Incarnation,
    past: VecDeque<Incarnation>,
}

impl Incarnations {
    fn new(nodes_max: usize) -> Self {
        Self { nodes: BTreeMap::new(), order: VecDeque::new(), nodes_max: nodes_max.max(1) }
    }

    fn record(&mut self, node: &NodeId, incarnation: Incarnation) {
        if let Some(history) = self.nodes.get_mut(node) {
            let before = std::mem::replace(&mut history.current, incarnation);
            if before != incarnation {
                history.past.retain(|past| *past != incarnation);
                history.past.truncate(PAST_INCARNATIONS_MAX - 1);
                history.past.push_front(before);
            }
            return;
        }
        if self.order.len() >= self.nodes_max
            && let Some(oldest) = self.order.pop_front()
        {
            self.nodes.remove(&oldest);
        }
        self.order.push_back(node.clone());
        self.nodes
            .insert(node.clone(), PastIncarnations { current: incarnation, past: VecDeque::new() });
    }

    fn forgive(&mut self, node: &NodeId, incarnation: Incarnation) {
        if let Some(history) = self.nodes.get_mut(node) {
            history.past.retain(|past| *past != incarnation);
        }
    }

    fn is_past(&self, node: &NodeId, incarnation: Incarnation) -> bool {
        self.nodes.get(node).is_some_and(|history| history.past.contains(&incarnation))
    }
}

#[cfg(test)]
mod tests;
