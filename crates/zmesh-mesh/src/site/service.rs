//! Shell: Inter-site routing on a node: feeds links and route advertisements into the state
//! machines, and performs their actions.
//!
//! One task manages the uplink and the neighbours. For each neighbour with routes to other sites,
//! another task long-polls for changes to those routes.
//!
//! Lock order: the service's state, then the node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use zmesh_base::error::ErrorCode;
use zmesh_base::{Clock, Incarnation, NodeId, SmallMap, Time};
use zmesh_protocol::codec::Malformed;
use zmesh_protocol::labels::LABELS_MAX;
use zmesh_transport::keys::Role;
use zmesh_transport::transport::Address;

use super::state::{Behind, NO_HUB_LABEL, NodeView, SiteLink, State};
use super::table::{RoutePage, RouteTable, Seen};
use super::uplink::{Uplink, UplinkAction, Uplinks};
use super::wire::{JOIN, Join, JoinReply, LEAVE, NODES, NODES_NOW, Reason};
use crate::error::{HandlerError, RequestError};
use crate::event::Event;
use crate::event::stream::{Events, Lagged};
use crate::handler::Call;
use crate::handler::register::RegisterError;
use crate::lifecycle::{Draining, Participant, Stage};
use crate::link::Direction;
use crate::link::identity::LeaveReason;
use crate::mesh::Mesh;
use crate::message::peer_choice::Candidate;
use crate::options::SiteSettings;
use crate::peers::{IDENTITY_LABEL, REFUSES_LABEL, UPLINK_LABEL};

/// How long a poll for changes is held open if there are none.
const POLL_HOLD: Duration = Duration::from_secs(20);
/// The request timeout of a poll for changes.
const POLL_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before a failed poll is retried.
const POLL_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a draining node waits for another to take over its links to other sites, and how often
/// it checks.
const HANDOVER_LIMIT: Duration = Duration::from_secs(2);
const HANDOVER_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// How long it then forwards what was sent before the new route was known everywhere.
const HANDOVER_GRACE: Duration = Duration::from_millis(250);
/// Maximum number of concurrent polls served.
const POLLS_MAX: usize = 8_192;
/// How long a node waits for the current routes of all its relays, of which one may hang.
const CATCH_UP_ALL: Duration = Duration::from_secs(1);
/// The same for any relay. TCP takes over three seconds to recover from an outage of two.
const CATCH_UP_ANY: Duration = Duration::from_secs(5);
/// Each step scans all links. With at least `MANY_LINKS` links, the task pauses this long per link
/// to batch changes. Otherwise the time for nodes to join would grow with the square of their
/// number.
const PAUSE_PER_LINK: Duration = Duration::from_micros(50);
const MANY_LINKS: u32 = 100;

/// The inter-site routing service of one node.
pub(super) struct Service {
    own: NodeId,
    clock: Clock,
    address: Option<Address>,
    settings: SiteSettings,
    state: Mutex<State>,
    /// Notified when routes change.
    changed: Notify,
    /// Wakes the main task.
    work: Notify,
    /// How often the uplink was lost.
    pub(super) outages: AtomicU64,
}

impl Service {
    pub(super) fn new(node: &Mesh, hubs: Vec<Address>, settings: SiteSettings) -> Self {
        let own = node.address().cloned();
        let rng = fastrand::Rng::with_seed(node.random_nonzero());
        let uplinks = (!hubs.is_empty()).then(|| Uplinks::new(hubs, own.clone(), rng));
        Self {
            own: node.id().clone(),
            clock: node.clock(),
            address: own,
            settings,
            state: Mutex::new(State {
                table: RouteTable::new(node.id().clone()),
                uplinks,
                joined: SmallMap::new(),
                polled: BTreeSet::new(),
                relays: BTreeSet::new(),
                linked: Vec::new(),
                seen: None,
            }),
            changed: Notify::new(),
            work: Notify::new(),
            outages: AtomicU64::new(0),
        }
    }

    /// Registers the handlers and spawns the task that connects to a hub, if one is configured.
    pub(super) fn start(self: &Arc<Self>, node: &Mesh) -> Result<(), RegisterError> {
        self.handle(node)?;
        node.take_part(self);
        if self.settings.joined_max == 0 && node.labels().len() < LABELS_MAX {
            node.set_system_label(NO_HUB_LABEL, Some("1".to_owned()));
        }
        node.spawn_task(Arc::clone(self).run(node.bare(), node.events()));
        Ok(())
    }

    pub(super) fn uplink(&self) -> Option<Uplink> {
        self.state.lock().uplinks.as_ref().map(Uplinks::status)
    }

    /// The number of nodes that use this node as their hub.
    pub(super) fn gateways(&self) -> usize {
        self.state.lock().joined.len()
    }

    // ---- the task --------------------------------------------------------------------------

    async fn run(self: Arc<Self>, node: Mesh, mut events: Events) {
        while !node.is_stopped() {
            let until = self.step(&node);
            let sleep = async {
                match until {
                    Some(until) => tokio::time::sleep_until(self.clock.instant(until)).await,
                    None => std::future::pending().await,
                }
            };
            let links = u32::try_from(self.state.lock().linked.len()).unwrap_or(u32::MAX);
            let changed = async {
                events.take_all(|event| self.note_stop(event)).await;
                if links >= MANY_LINKS {
                    tokio::time::sleep(PAUSE_PER_LINK * links).await;
                    events.forget();
                }
            };
            tokio::select! {
                biased;
                () = changed => {}
                () = self.work.notified() => {}
                () = sleep => {}
            }
        }
    }

    /// A listener says goodbye only when its node stops, whereas a dialer may only give up the link.
    fn note_stop(&self, event: Result<Event, Lagged>) {
        if let Ok(Event::PeerLeft { peer, incarnation, direction, reason }) = event
            && (direction, reason) == (Direction::Upstream, LeaveReason::Goodbye)
        {
            self.state.lock().table.stopped(&peer, incarnation);
        }
    }

    /// Does all work that is due, and returns the next wake-up time.
    fn step(self: &Arc<Self>, node: &Mesh) -> Option<Time> {
        let now = self.clock.now();
        let mut state = self.state.lock();
        if state.seen != Some(node.peers_revision()) {
            state.read_links(node);
        }
        if state.uplinks.is_some() {
            state.take_neighbours();
        }
        let State { uplinks, table, linked, .. } = &mut *state;
        let actions = match uplinks {
            Some(uplinks) => uplinks.step(now, &NodeView { table, linked }),
            None => Vec::new(),
        };
        self.propagate(node, &mut state);
        drop(state);
        self.perform(node, actions);
        self.state.lock().uplinks.as_ref().and_then(Uplinks::poll_timeout)
    }

    /// Propagates changes to the node and its neighbours.
    fn propagate(self: &Arc<Self>, node: &Mesh, state: &mut State) {
        state.take_neighbours();
        for duplicate in state.table.take_duplicates() {
            let [first, second] = duplicate.routes.map(|route| path(&route));
            let name = &duplicate.node;
            tracing::warn!(node = %name, %first, %second, "two processes use this node name: rename one of them");
        }
        let remote = state.table.take_remote();
        if !remote.is_empty() {
            node.set_remote(remote);
            self.changed.notify_waiters();
        }
        state.announce(node);
        if node.follows_relays() {
            state.choose_relays(node);
        }
        state.note_routes(node);
        for (neighbour, incarnation) in state.take_unpolled() {
            let service = Arc::clone(self);
            node.spawn_task(service.follow(node.bare(), neighbour, incarnation));
        }
    }

    fn perform(self: &Arc<Self>, node: &Mesh, actions: Vec<UplinkAction>) {
        for action in actions {
            match action {
                UplinkAction::Dial(address) => {
                    if let Err(error) = node.connect_outside(address) {
                        tracing::warn!(%error, "cannot dial hub");
                    }
                }
                UplinkAction::HangUp(address) => node.disconnect(&address),
                UplinkAction::Join(hub) => self.join(node, hub),
                UplinkAction::Leave(hub, address) => self.leave(node, &hub, address),
                UplinkAction::Lost(hub) => {
                    self.outages.fetch_add(1, Ordering::Relaxed);
                    tracing::warn!(%hub, "lost the uplink: other sites are unreachable; retrying");
                }
                UplinkAction::Restored(hub, outage) => {
                    tracing::info!(%hub, ?outage, "the uplink is restored");
                }
                UplinkAction::Refused { address, reason: Reason::Loop, text } => {
                    tracing::info!(%address, reason = text, "this uplink is not needed");
                }
                UplinkAction::Refused { address, text, .. } => {
                    tracing::warn!(%address, reason = text, "refused by this hub");
                }
            }
        }
    }

    // ---- behind a hub ----------------------------------------------------------------------

    /// Asks a linked node to be this node's hub.
    fn join(self: &Arc<Self>, node: &Mesh, hub: NodeId) {
        let address = self.address.clone().filter(|_| self.settings.joined_max > 0);
        let request = node.system_request(&hub, JOIN, Join { address }.encode()).into_future();
        let service = Arc::clone(self);
        let own = node.bare();
        node.spawn_task(async move {
            let answer = match request.await {
                Ok(bytes) => JoinReply::decode(bytes).ok(),
                Err(error) => refusal(&error),
            };
            let mut state = service.state.lock();
            let now = service.clock.now();
            let State { uplinks, table, linked, .. } = &mut *state;
            let view = NodeView { table, linked };
            let actions =
                uplinks.as_mut().map(|uplinks| uplinks.answered(now, &hub, answer, &view));
            drop(state);
            service.perform(&own, actions.unwrap_or_default());
            service.step(&own);
            service.work.notify_one();
        });
    }

    /// A hub that has not confirmed would continue to use the link, so that is closed instead.
    fn leave(self: &Arc<Self>, node: &Mesh, hub: &NodeId, address: Address) {
        let request = node.system_request(hub, LEAVE, Bytes::new()).into_future();
        let service = Arc::clone(self);
        let own = node.bare();
        node.spawn_task(async move {
            let has_failed = request.await.is_err();
            if has_failed && matches!(service.uplink(), Some(Uplink::StandingBy { .. })) {
                own.disconnect(&address);
            }
        });
    }

    /// Long-polls a neighbour for its routes until it disconnects.
    async fn follow(self: Arc<Self>, node: Mesh, neighbour: NodeId, incarnation: Incarnation) {
        loop {
            let seen = self.state.lock().table.seen(&neighbour, incarnation);
            let Some(seen) = seen else { break };
            let request = node.system_request(&neighbour, NODES, seen.encode());
            let page = match request.timeout(POLL_TIMEOUT).await {
                Ok(bytes) => {
                    RoutePage::decode(bytes).map_err(|Malformed| "malformed response".into())
                }
                Err(RequestError::Stopped) => break,
                Err(error) => Err(error.to_string()),
            };
            match page {
                Ok(page) => self.take_page(&node, &neighbour, incarnation, seen, page),
                Err(reason) => {
                    tracing::debug!(%neighbour, reason, "failed to fetch routes from neighbour");
                    tokio::time::sleep(POLL_RETRY_DELAY).await;
                }
            }
        }
        self.state.lock().polled.remove(&(neighbour, incarnation));
        // The neighbour may have reconnected already.
        self.work.notify_one();
    }

    /// Applies a neighbour's response to a poll from `seen`.
    fn take_page(
        self: &Arc<Self>,
        node: &Mesh,
        neighbour: &NodeId,
        incarnation: Incarnation,
        seen: Seen,
        mut page: RoutePage,
    ) {
        let forbidden = withdraw_forbidden(node, neighbour, &mut page);
        let mut state = self.state.lock();
        let too_many = state.table.offered(neighbour, incarnation, seen, page);
        self.propagate(node, &mut state);
        let is_relay = state.relays.contains(neighbour);
        // An alternative route to the hub may have appeared or disappeared.
        if state.uplinks.is_some() {
            self.work.notify_one();
        }
        drop(state);
        if too_many > 0 {
            tracing::warn!(%neighbour, too_many, "neighbour advertises more nodes than this node can store");
        }
        if forbidden > 0 && (!is_relay || seen.revision == 0) {
            tracing::warn!(
                %neighbour, forbidden,
                "neighbour advertises nodes that it may not speak for: allow it with a line \
                 `{neighbour} speaks-for NAMES` in the allow-list"
            );
        }
    }

    /// See [`Mesh::catch_up_with_relays`].
    pub(super) fn catch_up(self: &Arc<Self>, node: &Mesh) -> Option<Draining> {
        let followed = self.state.lock().followed();
        if followed.is_empty() {
            return None;
        }
        let (done, mut fetched) = tokio::sync::mpsc::unbounded_channel();
        for (relay, incarnation) in followed {
            let fetching = Arc::clone(self).fetch_current(node.bare(), relay, incarnation);
            let done = done.clone();
            node.spawn_task(async move {
                if let Ok(Some(())) = tokio::time::timeout(CATCH_UP_ANY, fetching).await {
                    let _nobody_waits = done.send(());
                }
            });
        }
        let clock = node.clock();
        let for_all = clock.instant(clock.now() + CATCH_UP_ALL);
        Some(Box::pin(async move {
            fetched.recv().await;
            while let Ok(Some(())) = tokio::time::timeout_at(for_all, fetched.recv()).await {}
        }))
    }

    /// Fetches a relay's routes up to its revision at the first request; `None` if that fails.
    async fn fetch_current(
        self: Arc<Self>,
        node: Mesh,
        relay: NodeId,
        incarnation: Incarnation,
    ) -> Option<()> {
        let mut wanted = None;
        loop {
            let seen = self.state.lock().table.seen(&relay, incarnation)?;
            if wanted.is_some_and(|wanted| seen.revision >= wanted) {
                return Some(());
            }
            let reply =
                node.system_request(&relay, NODES_NOW, seen.encode()).timeout(CATCH_UP_ANY).await;
            let page = RoutePage::decode(reply.ok()?).ok()?;
            wanted.get_or_insert(page.last);
            self.take_page(&node, &relay, incarnation, seen, page);
        }
    }

    // ---- as a hub --------------------------------------------------------------------------

    fn handle(self: &Arc<Self>, node: &Mesh) -> Result<(), RegisterError> {
        let service = Arc::clone(self);
        let join = node.on_system(JOIN, Role::Client).concurrent(usize::MAX);
        join.request_raw(move |call| {
            let answer = service.admit(&call.peer.mesh(), &call);
            std::future::ready(answer.map(|answer| answer.encode()))
        })?;
        let service = Arc::clone(self);
        node.on_system(LEAVE, Role::Client).concurrent(usize::MAX).request_raw(move |call| {
            let mut state = service.state.lock();
            state.joined.remove(call.peer.id());
            service.propagate(&call.peer.mesh(), &mut state);
            std::future::ready(Ok(Bytes::new()))
        })?;
        let service = Arc::clone(self);
        let nodes = node.on_system(NODES, Role::Client).concurrent(POLLS_MAX);
        nodes.request_raw(move |call| Arc::clone(&service).answer_poll(call))?;
        let service = Arc::clone(self);
        let nodes_now = node.on_system(NODES_NOW, Role::Client).concurrent(usize::MAX);
        nodes_now.request_raw(move |call| {
            // The task may not have seen the requester's latest labels yet.
            service.step(&call.peer.mesh());
            let seen = Seen::decode(call.payload.clone()).map_err(malformed);
            std::future::ready(seen.and_then(|seen| Ok(service.page(&call, seen)?.encode())))
        })?;
        Ok(())
    }

    /// Admits a node behind this hub, or returns the reason for refusal and alternative hubs.
    fn admit(self: &Arc<Self>, node: &Mesh, call: &Call) -> Result<JoinReply, HandlerError> {
        let join = Join::decode(call.payload.clone()).map_err(malformed)?;
        let requester = call.peer.id();
        let mut state = self.state.lock();
        state.read_links(node);
        let link = state.linked.iter().find(|link| link.node == *requester && link.wants_hub);
        let Some(SiteLink { incarnation, labels, .. }) = link else {
            let message = format!("announce the label {UPLINK_LABEL} to this node first");
            return Err(HandlerError::refused(message));
        };
        let incarnation = *incarnation;
        let labels = Arc::clone(labels);
        let candidate =
            Candidate { node: requester, labels: &labels, up: false, down: true, in_flight: 0 };
        let is_new =
            state.joined.get(requester).is_none_or(|behind| behind.incarnation != incarnation);
        // A node that has already joined is not checked. If a second route appeared concurrently,
        // the nodes with the uplinks detect it and one of them disconnects.
        let other_route =
            if is_new { state.table.other_route(requester, incarnation) } else { None };
        let refusal = if let Some(route) = other_route {
            let text = format!("a route to {requester} already exists: {}", path(&route));
            Some((Reason::Loop, text))
        } else if !self.settings.admits.accepts(&candidate) {
            Some((Reason::Rule, format!("{} does not admit {requester} as an uplink", self.own)))
        } else if self.settings.joined_max == 0 {
            Some((Reason::Rule, format!("{} is not a hub", self.own)))
        } else if is_new && state.joined.len() >= self.settings.joined_max {
            let max = self.settings.joined_max;
            Some((Reason::Full, format!("{} is already the hub of {max} nodes", self.own)))
        } else {
            None
        };
        match &refusal {
            None => drop(
                state
                    .joined
                    .insert(requester.clone(), Behind { incarnation, address: join.address }),
            ),
            Some(_) => drop(state.joined.remove(requester)),
        }
        let hubs = state.other_hubs(self.address.as_ref());
        self.propagate(node, &mut state);
        Ok(JoinReply { refusal, hubs })
    }

    /// The response to a poll. A neighbour that has just joined may be ahead of the task.
    fn page(self: &Arc<Self>, call: &Call, seen: Seen) -> Result<RoutePage, HandlerError> {
        let page = || self.state.lock().table.page(call.peer.id(), seen);
        let page = page().or_else(|| {
            self.step(&call.peer.mesh());
            page()
        });
        let message = "the requester is not a neighbour of this node yet";
        page.ok_or_else(|| HandlerError::new(ErrorCode::Busy, message))
    }

    /// Answers a neighbour's poll with this node's routes, as soon as there are changes.
    async fn answer_poll(self: Arc<Self>, call: Call) -> Result<Bytes, HandlerError> {
        let mut seen = Seen::decode(call.payload.clone()).map_err(malformed)?;
        let until = self.clock.now() + POLL_HOLD;
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // Register before checking, so that no notification is missed.
            changed.as_mut().enable();
            let page = self.page(&call, seen)?;
            let has_changes = !page.nodes.is_empty() || page.is_full && page.revision > 0;
            if has_changes || self.clock.now() >= until {
                return Ok(page.encode());
            }
            seen.revision = page.revision;
            tokio::select! {
                biased;
                () = call.peer.mesh().stopped() => return Err(shutting_down()),
                () = &mut changed => {}
                () = tokio::time::sleep_until(self.clock.instant(until)) => {}
                () = call.peer.cancelled() => return Err(HandlerError::refused("the request was cancelled")),
            }
        }
    }
}

impl Participant for Service {
    fn drain(self: Arc<Self>, stage: Stage) -> Draining {
        Box::pin(async move {
            if stage != Stage::Intake || !self.state.lock().awaits_successor() {
                return;
            }
            let until = self.clock.now() + HANDOVER_LIMIT;
            while self.clock.now() < until && self.state.lock().awaits_successor() {
                tokio::time::sleep(HANDOVER_CHECK_INTERVAL).await;
            }
            tokio::time::sleep(HANDOVER_GRACE).await;
        })
    }
}

/// Withdraws the routes that the allow-list does not let `neighbour` offer, and returns their number.
fn withdraw_forbidden(node: &Mesh, neighbour: &NodeId, page: &mut RoutePage) -> usize {
    let mut count = 0;
    for (remote, offer) in &mut page.nodes {
        let forbidden = offer.take_if(|offer| {
            !node.trusts_relay(
                neighbour,
                remote,
                offer.labels.get(IDENTITY_LABEL).map(String::as_str),
            )
        });
        let Some(forbidden) = forbidden.filter(|_| node.peer(remote.as_str()).is_none()) else {
            continue;
        };
        count += 1;
        if forbidden.labels.contains_key(IDENTITY_LABEL) && node.labels().len() < LABELS_MAX {
            node.set_system_label(REFUSES_LABEL, Some("1".to_owned()));
        }
    }
    count
}

/// Maps a handler error to a refusal: the hub does not support the join request, or does not permit
/// it.
fn refusal(error: &RequestError) -> Option<JoinReply> {
    let RequestError::Handler { code, message, .. } = error else { return None };
    let text = if *code == ErrorCode::NoHandler {
        "it cannot be a hub".to_owned()
    } else {
        message.clone()
    };
    Some(JoinReply { refusal: Some((Reason::Rule, text)), hubs: Vec::new() })
}

/// Formats a route for humans.
fn path(route: &[NodeId]) -> String {
    route.iter().map(NodeId::as_str).collect::<Vec<_>>().join(" > ")
}

fn malformed(_: Malformed) -> HandlerError {
    HandlerError::new(ErrorCode::InvalidPayload, "malformed, see docs/internals/sites.md")
}

fn shutting_down() -> HandlerError {
    HandlerError::new(ErrorCode::ShuttingDown, "the node is stopping")
}
