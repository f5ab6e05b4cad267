//! The node as a state machine: one listener, many dialers, one table of peers, and the messages
//! that travel between them and the application.
//!
//! Pure: time enters as `now`, messages as transport events, effects leave through
//! [`Core::poll_output`] and [`Core::poll_send`]. The ticket `T` identifies the caller that waits
//! for a reply: a channel in the real node, a number in a simulation.
//!
//! Invariant: a peer is routable exactly while at least one of its links has joined and not left.

pub(crate) mod drop_log;
pub(crate) mod outputs;
mod timers;

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::sync::Arc;

use bytes::Bytes;
use zmesh_base::Time;
use zmesh_base::memory::Budget;
use zmesh_protocol::access::{Denied, Policy};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::labels::Labels;
use zmesh_protocol::payload::Format;
use zmesh_transport::keys::AllowList;
use zmesh_transport::transport::{self, Address, LinkId, Route, RoutingId, SendError};

use self::drop_log::DropLog;
use self::outputs::OutputQueue;
use crate::discovery::gossip::Gossip;
use crate::discovery::{self, Discovery};
use crate::error::{HandlerError, RequestError};
use crate::event::{Event, Source};
use crate::link::dialer;
use crate::link::dialers::Dialers;
use crate::link::heartbeat::Heartbeat;
use crate::link::identity::Identity;
use crate::link::listener::{self, Listener};
use crate::link::name_conflicts::NameConflicts;
use crate::link::send_queue::{Outbound, QueueLimits, SendQueues};
use crate::link::silence::Silence;
use crate::link::table::Links;
use crate::link::trust::{NotDialed, Trust};
use crate::link::unlinked::causes::MissingLinks;
use crate::link::unlinked::isolation::Isolation;
use crate::message::flow_control::window::TickWindows;
use crate::message::in_flight::RequestTable;
use crate::message::peer_choice::Chooser;
use crate::message::recipients::BarredNodes;
use crate::message::{Inbound, Reply, ReplyTo};
use crate::peers::Peers;
use crate::relay::tunnels::{Tunnels, tunnel_of};
use crate::relay::unreached::Unreached;
use crate::rights::authority::Authority;
use crate::rights::principals::Principals;
use crate::status::Counters;

/// The settings of a node, fixed before it starts.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) identity: Arc<Identity>,
    pub(crate) heartbeat: Heartbeat,
    pub(crate) queue: QueueLimits,
    pub(crate) payload_bytes_max: usize,
    pub(crate) in_flight_max: usize,
    pub(crate) peers_max: usize,
    /// Messages that a peer may send per second; `None` for no limit.
    pub(crate) peer_rate: Option<NonZeroU32>,
    /// Whether there is a listener.
    pub(crate) listens: bool,
    /// Whether to dial addresses learned from peers.
    pub(crate) gossip: bool,
}

/// An effect for the shell to perform.
#[derive(Debug)]
pub(crate) enum Output<T> {
    /// Only accept peers on this list.
    Allow(Arc<AllowList>),
    /// Answer a forwarded request.
    Answer(ReplyTo, Result<(Format, Bytes), HandlerError>),
    /// Answer the lookups of join tokens with these keys of the cluster.
    AnswerLookups(zmesh_base::NodeId, Vec<zmesh_transport::keys::KeyPair>),
    /// Dispatch a request or a tick to the handlers.
    Deliver(Inbound),
    /// Record that the policy did not allow a message of this node.
    Denied(Denied),
    /// Open a link. A whole site depends on an uplink, so it reconnects eagerly.
    Dial { link: LinkId, address: Address, routing_id: RoutingId, is_uplink: bool },
    /// Report an event to the subscribers.
    Event(Event),
    /// Close a link.
    HangUp(LinkId),
    /// Notify the participants that messages from these nodes may have been lost.
    Interrupted(Vec<zmesh_base::NodeId>),
    /// Notify the participants that this node, which listens, can no longer reach another.
    Lost { node: zmesh_base::NodeId, was_silent: bool },
    /// Authenticate new connections with these keys.
    ReplaceKeys(Box<zmesh_transport::keys::KeyPair>),
    /// Complete a request.
    Resolve(T, Result<Reply, RequestError>),
    /// Check again whatever outlasts a message, under this policy and the current allow-list.
    RightsChanged(Arc<Policy>),
    /// Cancel the requests that have arrived in a tunnel or on a suspended link that is closed now.
    RouteClosed,
    /// Wake the senders of flow-controlled ticks to this node itself.
    WindowOpened,
}

/// The maximum size of a system payload. System messages wrap application payloads, and need a
/// minimum size even if the application's limit is small.
pub(crate) fn system_bytes_max(payload_bytes_max: usize) -> usize {
    payload_bytes_max.max(SYSTEM_BYTES_MIN) + SYSTEM_BYTES_EXTRA
}

pub(crate) const SYSTEM_BYTES_MIN: usize = 4 * 1024 * 1024;
pub(crate) const SYSTEM_BYTES_EXTRA: usize = 64 * 1024;

/// The I/O-free state machine of a node. Its [parts](state) own the state; its methods, which are
/// grouped into files by what happens, pass values between them.
pub(crate) struct Core<T> {
    pub(crate) settings: Settings,
    // How links come and go.
    pub(crate) listener: Listener,
    pub(crate) dialers: Dialers,
    pub(crate) discovery: Discovery,
    pub(crate) gossip: Gossip,
    pub(crate) name_conflicts: NameConflicts,
    pub(crate) silence: Silence,
    pub(crate) unreached: Unreached,
    // Who is linked, and what is under way.
    pub(crate) links: Links,
    pub(crate) tunnels: Tunnels,
    pub(crate) peers: Peers,
    pub(crate) requests: RequestTable<T>,
    pub(crate) tick_windows: TickWindows,
    pub(crate) outputs: OutputQueue<T>,
    // Who may do what.
    pub(crate) authority: Authority,
    pub(crate) principals: Principals,
    // The choice among the nodes that match a filter.
    pub(crate) chooser: Chooser,
    pub(crate) barred: BarredNodes,
    // Diagnostics.
    pub(crate) counters: Counters,
    pub(crate) drop_log: DropLog,
    pub(crate) isolation: Isolation,
    pub(crate) missing_links: MissingLinks,
    /// The last headers that were received. A port sends the same with each message of a client.
    pub(crate) last_headers: Headers,
    pub(crate) rng: fastrand::Rng,
    pub(crate) stopped: bool,
}

impl<T> Core<T> {
    pub(crate) fn new(now: Time, settings: Settings, trust: Trust, mut rng: fastrand::Rng) -> Self {
        let identity = settings.identity.clone();
        let options =
            listener::Options { peers_max: settings.peers_max, ..listener::Options::default() };
        let listener = Listener::new(now, Arc::clone(&identity), settings.heartbeat, options);
        let discovery = Discovery::new(identity.node.clone(), identity.address.clone(), rng.fork());
        let discovery = discovery.trusting(trust.clone());
        let discovery = if settings.gossip { discovery } else { discovery.seeds_only() };
        let mut core = Self {
            listener,
            dialers: Dialers::default(),
            discovery,
            gossip: Gossip::new(settings.gossip),
            name_conflicts: NameConflicts::new(settings.heartbeat.ghost_timeout),
            links: Links::new(identity.incarnation, settings.queue),
            silence: Silence::default(),
            unreached: Unreached::default(),
            tunnels: Tunnels::default(),
            peers: Peers::default(),
            requests: RequestTable::new(settings.in_flight_max, rng.u32(..)),
            tick_windows: TickWindows::default(),
            outputs: OutputQueue::new(),
            authority: Authority::new(trust),
            principals: Principals::default(),
            chooser: Chooser::new(rng.fork()),
            barred: BarredNodes::default(),
            counters: Counters::default(),
            drop_log: DropLog::default(),
            isolation: Isolation::new(now),
            missing_links: MissingLinks::default(),
            last_headers: Headers::new(),
            rng,
            stopped: false,
            settings,
        };
        if core.settings.listens {
            core.event(Event::TransportReady(Source::Server));
            core.listener_input(now, listener::Input::Ready);
        }
        core.event(Event::Ready { address: core.settings.identity.address.clone() });
        core
    }

    /// Sets the budget that large replies are charged to.
    pub(crate) fn charge_replies_to(&mut self, budget: Option<Budget>) {
        self.links.charge_replies_to(budget);
    }

    // ---- application calls -----------------------------------------------------------------

    /// Dials `address`, and redials whenever the link is lost.
    pub(crate) fn connect(&mut self, now: Time, address: Address) -> Result<(), NotDialed> {
        if !self.discovery.is_ours(&address) {
            self.authority.trust().may_dial(&address)?;
        }
        self.discovery.handle(now, discovery::Input::AddSeed { address });
        self.drain_discovery(now);
        Ok(())
    }

    /// Returns a nonzero random number that is unique in practice.
    pub(crate) fn random_nonzero(&mut self) -> u64 {
        self.rng.u64(1..)
    }

    /// Closes the link to `address`; its peer leaves.
    pub(crate) fn disconnect(&mut self, now: Time, address: &Address) {
        self.discovery.handle(now, discovery::Input::RemoveSeed { address: address.clone() });
        self.drain_discovery(now);
    }

    /// Announces new labels.
    pub(crate) fn set_labels(&mut self, now: Time, labels: Labels) {
        Arc::make_mut(&mut self.settings.identity).set_labels(labels);
        self.announce_identity(now);
    }

    pub(crate) fn announce_identity(&mut self, now: Time) {
        self.peers.revise();
        let identity = Arc::clone(&self.settings.identity);
        self.listener_input(now, listener::Input::Identity(identity));
        let links: Vec<(LinkId, Address)> =
            self.dialers.iter().map(|(link, address)| (link, address.clone())).collect();
        for (link, address) in links {
            let identity = self.identity_for(&address);
            self.dialer_input(now, link, dialer::Input::Identity(identity));
        }
    }

    /// Sends a goodbye to every peer and fails all requests in flight. Idempotent.
    pub(crate) fn stop(&mut self, now: Time) {
        if self.stopped {
            return;
        }
        // Fail the requests before the peers leave, so that the error is `Stopped` and not
        // `PeerLost`.
        for request in self.requests.drain() {
            self.resolve(request.caller, Err(RequestError::Stopped));
        }
        self.close_tunnels(now);
        let links: Vec<LinkId> = self.dialers.iter().map(|(link, _)| link).collect();
        for &link in &links {
            self.dialer_input(now, link, dialer::Input::Stop);
        }
        self.listener_input(now, listener::Input::Stop);
        for link in links {
            self.forget_link(link);
        }
        if self.settings.listens {
            let reason = "the node is stopping".to_owned();
            self.listener_input(now, listener::Input::Closed { reason });
            self.event(Event::TransportClosed(Source::Server));
        }
        self.event(Event::Stopped);
        self.stopped = true;
    }

    // ---- the transport and the shell -------------------------------------------------------

    /// Handles one transport event.
    pub(crate) fn handle_transport(&mut self, now: Time, event: transport::Event) {
        match event {
            transport::Event::Closed { link, reason } => {
                self.transport_closed(now, link, reason);
            }
            transport::Event::Message { route, sender, message } => {
                self.received(now, route, sender, message);
            }
            transport::Event::NotReady { link } => self.transport_not_ready(now, link),
            transport::Event::Ready { link } => self.transport_ready(now, link),
            transport::Event::Writable { route } => self.links.writable(route),
        }
    }

    /// Takes all effects by swapping in an empty queue, which avoids copying the large values.
    pub(crate) fn swap_outputs(&mut self, empty: &mut VecDeque<Output<T>>) {
        self.outputs.swap(empty);
    }

    /// The next effect.
    #[cfg(test)]
    pub(crate) fn poll_output(&mut self) -> Option<Output<T>> {
        self.outputs.pop()
    }

    /// The next frame for the transport. The caller reports the result with [`sent`](Self::sent).
    pub(crate) fn poll_send(&mut self, now: Time) -> Option<Outbound> {
        loop {
            let outbound = self.links.next_frame(now)?;
            match tunnel_of(outbound.route) {
                Some(id) => self.carry(now, id, outbound),
                None => return Some(outbound),
            }
        }
    }

    /// Records the result of sending a frame from [`poll_send`](Self::poll_send).
    pub(crate) fn sent(&mut self, now: Time, outbound: Outbound, result: Result<(), SendError>) {
        let route = outbound.route;
        let Some(lost) = self.links.sent(outbound, &result, &mut self.counters) else { return };
        for queued in &lost {
            self.unsent(route, queued);
        }
        if result == Err(SendError::NotConnected) {
            self.unreachable(now, route);
        }
    }

    /// Takes all queued frames as if the transport had accepted them.
    pub(crate) fn take_unsent(&mut self, now: Time) -> Vec<(Route, Bytes)> {
        self.close_tunnels(now);
        self.links.all_writable();
        let mut frames = Vec::new();
        while let Some(outbound) = self.poll_send(now) {
            frames.push((outbound.route, outbound.whole()));
            self.sent(now, outbound, Ok(()));
        }
        frames
    }

    /// The number of application messages that the transport has not accepted yet.
    pub(crate) fn unsent_messages(&self) -> usize {
        self.links.queues().application_messages() + self.links.held().len()
    }

    /// Whether the shell has work to do immediately, apart from timers.
    pub(crate) fn has_work(&self) -> bool {
        !self.outputs.is_empty() || self.links.has_ready()
    }

    /// Whether all queued messages were passed to the transport.
    pub(crate) fn is_drained(&self) -> bool {
        self.links.is_drained() && self.tunnels.is_drained()
    }

    /// The maximum size of an application or system payload.
    pub(crate) fn payload_bytes_max(&self, system: bool) -> usize {
        if system {
            system_bytes_max(self.settings.payload_bytes_max)
        } else {
            self.settings.payload_bytes_max
        }
    }

    pub(crate) fn ghost_timeout(&self) -> std::time::Duration {
        self.settings.heartbeat.ghost_timeout
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.settings.identity
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.peers
    }

    pub(crate) fn queues(&self) -> &SendQueues {
        self.links.queues()
    }

    pub(crate) fn queue_total(&self) -> usize {
        self.settings.queue.total_bytes_max
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.requests.len()
    }

    /// The number of requests in flight that this node forwarded for others.
    pub(crate) fn forwarded(&self) -> usize {
        self.requests.forwarded_count()
    }

    pub(crate) fn counters(&self) -> Counters {
        let requests = self.requests.counters();
        Counters {
            late_replies: requests.replies_late,
            misrouted_replies: requests.replies_misrouted,
            requests_timed_out: requests.expired,
            ..self.counters.clone()
        }
    }

    pub(crate) fn counters_mut(&mut self) -> &mut Counters {
        &mut self.counters
    }
}

#[cfg(test)]
mod tests;
