//! Shell: What connects the sites on a node: it tells the tables what the node sees and others say, and does what
//! these decide.
//!
//! A task looks after the uplink and the neighbours. Another one for each neighbour that leads to other sites asks it
//! which nodes these are: the answer comes when something has changed.
//!
//! The lock of the state is taken before that of the node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::table::{Neighbour, Page, Seen, Side, Table};
use super::uplink::{Action, Uplink, Uplinks, View};
use super::wire::{HUBS_MAX, JOIN, Join, Joined, NODES, Reason};
use crate::codec::Malformed;
use crate::error::ErrorCode;
use crate::id::{Incarnation, NodeId};
use crate::keys::Role;
use crate::node::route::Candidate;
use crate::node::{
    Call, Events, HandlerError, Node, RegisterError, RequestError, SiteSettings, UPLINK_LABEL,
    VISITOR_LABEL, WeakNode, for_other_sites,
};
use crate::protocol::system::{LABELS_MAX, Labels};
use crate::time::{Clock, Time};
use crate::transport::Address;

/// The label of a node that leads from its site to others.
const LEADS_LABEL: &str = "_site.leads";
/// The label of a node that is nobody's hub.
const NO_HUB_LABEL: &str = "_site.no-hub";
/// How long a question for changes is held if there are none.
const HOLD: Duration = Duration::from_secs(20);
/// How long the one who asks waits for that.
const ANSWER_MAX: Duration = Duration::from_secs(30);
/// The time between two questions of which the first has failed.
const ASK_AGAIN: Duration = Duration::from_millis(200);
/// Nodes that may ask for changes at the same time.
const ASKING_MAX: usize = 8_192;
/// A step looks at all links. With many, it waits this long for each and takes the changes of that time together;
/// otherwise the time that nodes need to join would grow with the square of their number.
const PAUSE_PER_LINK: Duration = Duration::from_micros(50);
const MANY_LINKS: u32 = 100;

/// See the [module](self).
pub(super) struct Service {
    own: NodeId,
    clock: Clock,
    address: Option<Address>,
    settings: SiteSettings,
    state: Mutex<State>,
    /// Ways have changed.
    changed: Notify,
    /// There is something to do for the task.
    work: Notify,
    has_stopped: AtomicBool,
}

struct State {
    table: Table,
    uplinks: Option<Uplinks>,
    /// Nodes whose hub this one is.
    joined: BTreeMap<NodeId, Behind>,
    /// Neighbours that are asked.
    asked: BTreeSet<(NodeId, Incarnation)>,
    linked: Vec<Link>,
    /// The revision of the node's peers at which they were seen.
    seen: Option<u64>,
}

struct Behind {
    life: Incarnation,
    address: Option<Address>,
}

/// A linked node.
struct Link {
    node: NodeId,
    life: Incarnation,
    labels: Arc<Labels>,
    address: Option<Address>,
    /// Where it was dialed as a hub.
    uplink: Option<Address>,
    /// It has dialed this one as a hub.
    wants_hub: bool,
    /// It leads from this site to others.
    leads: bool,
    is_visitor: bool,
    /// Nobody may be behind it.
    is_no_hub: bool,
}

impl Service {
    pub(super) fn new(node: &Node, hubs: Vec<Address>, settings: SiteSettings) -> Self {
        let own = node.address().cloned();
        let rng = fastrand::Rng::with_seed(node.random_nonzero());
        let uplinks = (!hubs.is_empty()).then(|| Uplinks::new(hubs, own.clone(), rng));
        Self {
            own: node.id().clone(),
            clock: node.clock(),
            address: own,
            settings,
            state: Mutex::new(State {
                table: Table::new(node.id().clone()),
                uplinks,
                joined: BTreeMap::new(),
                asked: BTreeSet::new(),
                linked: Vec::new(),
                seen: None,
            }),
            changed: Notify::new(),
            work: Notify::new(),
            has_stopped: AtomicBool::new(false),
        }
    }

    /// Answers others, and looks for a hub if there is to be one.
    pub(super) fn begin(self: &Arc<Self>, node: &Node) -> Result<(), RegisterError> {
        self.handle(node)?;
        if self.settings.joined_max == 0 && node.labels().len() < LABELS_MAX {
            node.set_system_label(NO_HUB_LABEL, Some("1".to_owned()));
        }
        tokio::spawn(Arc::clone(self).run(node.downgrade(), node.events()));
        Ok(())
    }

    pub(super) fn uplink(&self) -> Option<Uplink> {
        self.state.lock().uplinks.as_ref().map(Uplinks::status)
    }

    // ---- the task --------------------------------------------------------------------------

    async fn run(self: Arc<Self>, node: WeakNode, mut events: Events) {
        while let Some(running) = node.upgrade().filter(|node| !node.is_stopped()) {
            let until = self.step(&running);
            drop(running);
            let sleep = async {
                match until {
                    Some(until) => tokio::time::sleep_until(self.clock.instant(until)).await,
                    None => std::future::pending().await,
                }
            };
            let links = u32::try_from(self.state.lock().linked.len()).unwrap_or(u32::MAX);
            let changed = async {
                let _any = events.next().await;
                if links >= MANY_LINKS {
                    tokio::time::sleep(PAUSE_PER_LINK * links).await;
                    events.forget();
                }
            };
            tokio::select! {
                () = changed => {}
                () = self.work.notified() => {}
                () = sleep => {}
            }
        }
        self.has_stopped.store(true, Ordering::Release);
        self.changed.notify_waiters();
    }

    /// Does all that is due, and returns when there is more.
    fn step(self: &Arc<Self>, node: &Node) -> Option<Time> {
        let now = self.clock.now();
        let mut state = self.state.lock();
        if state.seen != Some(node.peers_revision()) {
            state.look(node);
        }
        let State { uplinks, table, linked, .. } = &mut *state;
        let actions = match uplinks {
            Some(uplinks) => uplinks.step(now, &Sight { table, linked }),
            None => Vec::new(),
        };
        self.settle(node, &mut state);
        drop(state);
        self.perform(node, actions);
        self.state.lock().uplinks.as_ref().and_then(Uplinks::poll_timeout)
    }

    /// Lets the node and its neighbours know what has changed.
    fn settle(self: &Arc<Self>, node: &Node, state: &mut State) {
        state.take_neighbours();
        for duplicate in state.table.take_duplicates() {
            let [first, second] = duplicate.ways.map(|way| path(&way));
            let name = &duplicate.node;
            tracing::warn!(node = %name, %first, %second, "two processes have this name: give one another");
        }
        let far = state.table.take_far();
        if !far.is_empty() {
            node.set_far(far);
            self.changed.notify_waiters();
        }
        let leads = state.table.leads_outside();
        if !leads || node.labels().len() < LABELS_MAX {
            node.set_system_label(LEADS_LABEL, leads.then(|| "1".to_owned()));
        }
        for (neighbour, life) in state.take_unasked() {
            let service = Arc::clone(self);
            tokio::spawn(service.follow(node.downgrade(), neighbour, life));
        }
    }

    fn perform(self: &Arc<Self>, node: &Node, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Dial(address) => {
                    if let Err(error) = node.connect_outside(address) {
                        tracing::warn!(%error, "this hub is not dialed");
                    }
                }
                Action::HangUp(address) => node.disconnect(&address),
                Action::Join(hub) => self.join(node, hub),
                Action::Refused { address, reason: Reason::Loop, text } => {
                    tracing::info!(%address, reason = text, "this uplink is not needed");
                }
                Action::Refused { address, text, .. } => {
                    tracing::warn!(%address, reason = text, "refused by this hub");
                }
            }
        }
    }

    // ---- behind a hub ----------------------------------------------------------------------

    /// Asks a linked node to be the hub of this one.
    fn join(self: &Arc<Self>, node: &Node, hub: NodeId) {
        let address = self.address.clone().filter(|_| self.settings.joined_max > 0);
        let request = node.system_request(&hub, JOIN, Join { address }.encode()).into_future();
        let (service, weak) = (Arc::clone(self), node.downgrade());
        tokio::spawn(async move {
            let answer = match request.await {
                Ok(bytes) => Joined::decode(bytes).ok(),
                Err(error) => refusal(&error),
            };
            let Some(node) = weak.upgrade() else { return };
            let mut state = service.state.lock();
            let now = service.clock.now();
            let uplinks = state.uplinks.as_mut();
            let actions = uplinks.map(|uplinks| uplinks.answered(now, &hub, answer));
            drop(state);
            service.perform(&node, actions.unwrap_or_default());
            service.step(&node);
            service.work.notify_one();
        });
    }

    /// Asks a neighbour whom it leads to, again and again, until it is gone.
    async fn follow(self: Arc<Self>, node: WeakNode, neighbour: NodeId, life: Incarnation) {
        loop {
            let seen = self.state.lock().table.seen(&neighbour, life);
            let (Some(seen), Some(running)) = (seen, node.upgrade()) else { break };
            let question = running.system_request(&neighbour, NODES, seen.encode());
            let question = question.timeout(ANSWER_MAX).into_future();
            drop(running);
            let page = match question.await {
                Ok(bytes) => {
                    Page::decode(bytes).map_err(|Malformed| "its answer is malformed".into())
                }
                Err(RequestError::Stopped) => break,
                Err(error) => Err(error.to_string()),
            };
            let Some(running) = node.upgrade() else { break };
            match page {
                Ok(mut page) => {
                    let all = page.nodes.len();
                    page.nodes.retain(|(node, _)| running.may_speak_for(&neighbour, node));
                    let forbidden = all - page.nodes.len();
                    let mut state = self.state.lock();
                    let too_many = state.table.offered(&neighbour, life, seen, page);
                    self.settle(&running, &mut state);
                    // There may be another way to the hub, or none any more.
                    if state.uplinks.is_some() {
                        self.work.notify_one();
                    }
                    drop(state);
                    if too_many > 0 {
                        tracing::warn!(%neighbour, too_many, "it leads to more nodes than this one can keep");
                    }
                    if forbidden > 0 {
                        tracing::warn!(
                            %neighbour, forbidden,
                            "it leads to nodes that it may not speak for: allow it with a line \
                             `{neighbour} speaks-for NAMES` in the allow-list"
                        );
                    }
                }
                Err(reason) => {
                    drop(running);
                    tracing::debug!(%neighbour, reason, "it does not say whom it leads to");
                    tokio::time::sleep(ASK_AGAIN).await;
                }
            }
        }
        self.state.lock().asked.remove(&(neighbour, life));
        // It may be back already.
        self.work.notify_one();
    }

    // ---- as a hub --------------------------------------------------------------------------

    fn handle(self: &Arc<Self>, node: &Node) -> Result<(), RegisterError> {
        let (weak, service) = (node.downgrade(), Arc::clone(self));
        let join = node.on_system(JOIN, Role::Client).concurrent(usize::MAX);
        join.request_raw(move |call| {
            let node = weak.upgrade();
            let answer = node.ok_or_else(stops).and_then(|node| service.admit(&node, &call));
            std::future::ready(answer.map(|answer| answer.encode()))
        })?;
        let service = Arc::clone(self);
        let nodes = node.on_system(NODES, Role::Client).concurrent(ASKING_MAX);
        nodes.request_raw(move |call| Arc::clone(&service).tell(call))?;
        Ok(())
    }

    /// Lets a node be behind this one, or says why not and where it could go instead.
    fn admit(self: &Arc<Self>, node: &Node, call: &Call) -> Result<Joined, HandlerError> {
        let join = Join::decode(call.payload.clone()).map_err(malformed)?;
        let who = call.peer.id();
        let mut state = self.state.lock();
        state.look(node);
        let link = state.linked.iter().find(|link| link.node == *who && link.wants_hub);
        let Some(Link { life, labels, .. }) = link else {
            let message = format!("announce the label {UPLINK_LABEL} to this node first");
            return Err(HandlerError::refused(message));
        };
        let (life, labels) = (*life, Arc::clone(labels));
        let candidate =
            Candidate { node: who, labels: &labels, up: false, down: true, in_flight: 0 };
        let is_new = state.joined.get(who).is_none_or(|behind| behind.life != life);
        // If two ways arose at the same time, both ends see it, and one of them gives up.
        let other_way = if is_new { state.table.other_way(who, life) } else { None };
        let refusal = if let Some(way) = other_way {
            let text = format!("there is a way to {who} already: {}", path(&way));
            Some((Reason::Loop, text))
        } else if !self.settings.admits.accepts(&candidate) {
            Some((Reason::Rule, format!("{} takes no nodes like {who}", self.own)))
        } else if self.settings.joined_max == 0 {
            Some((Reason::Rule, format!("{} is no hub", self.own)))
        } else if is_new && state.joined.len() >= self.settings.joined_max {
            let max = self.settings.joined_max;
            Some((Reason::Full, format!("{} is the hub of {max} nodes already", self.own)))
        } else {
            None
        };
        match &refusal {
            None => drop(state.joined.insert(who.clone(), Behind { life, address: join.address })),
            Some(_) => drop(state.joined.remove(who)),
        }
        let hubs = state.other_hubs();
        self.settle(node, &mut state);
        Ok(Joined { refusal, hubs })
    }

    /// Tells a neighbour whom this node leads to, as soon as there is news.
    async fn tell(self: Arc<Self>, call: Call) -> Result<Bytes, HandlerError> {
        let mut seen = Seen::decode(call.payload.clone()).map_err(malformed)?;
        let until = self.clock.now() + HOLD;
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // From here on no change is overlooked.
            changed.as_mut().enable();
            if self.has_stopped.load(Ordering::Acquire) {
                return Err(stops());
            }
            let page = self.state.lock().table.page(call.peer.id(), seen);
            let page = page.ok_or_else(|| {
                HandlerError::new(ErrorCode::Busy, "this node does not know the one who asks yet")
            })?;
            let is_news = !page.nodes.is_empty() || page.anew && page.revision > 0;
            if is_news || self.clock.now() >= until {
                return Ok(page.encode());
            }
            seen.revision = page.revision;
            tokio::select! {
                () = &mut changed => {}
                () = tokio::time::sleep_until(self.clock.instant(until)) => {}
                () = call.peer.cancelled() => return Err(HandlerError::refused("nobody waits")),
            }
        }
    }
}

impl State {
    /// Takes in which nodes are linked.
    fn look(&mut self, node: &Node) {
        let mut linked = Vec::new();
        let seen = node.look_at_linked(|link| {
            linked.push(Link {
                node: link.node.clone(),
                life: link.life,
                labels: Arc::new(for_other_sites(link.labels)),
                address: link.address.cloned(),
                uplink: link.uplink.cloned(),
                wants_hub: link.labels.contains_key(UPLINK_LABEL),
                leads: link.labels.contains_key(LEADS_LABEL),
                is_visitor: link.labels.contains_key(VISITOR_LABEL),
                is_no_hub: link.labels.contains_key(NO_HUB_LABEL),
            });
        });
        self.seen = Some(seen);
        let is_linked =
            |node: &NodeId, life| linked.iter().any(|link| link.node == *node && link.life == life);
        self.joined.retain(|node, behind| is_linked(node, behind.life));
        self.linked = linked;
    }

    /// Where a linked node belongs; none while it is open whether one is the hub of the other.
    fn side(&self, link: &Link) -> Option<Side> {
        let hub = self.uplinks.as_ref().and_then(Uplinks::hub);
        let is_joined = self.joined.get(&link.node).is_some_and(|it| it.life == link.life);
        if is_joined || hub == Some(&link.node) {
            return Some(Side::Outside);
        }
        match link {
            Link { is_visitor: true, .. } => Some(Side::Visitor),
            Link { uplink: None, wants_hub: false, .. } => Some(Side::Inside),
            _ => None,
        }
    }

    fn take_neighbours(&mut self) {
        let neighbours = self.linked.iter().filter_map(|link| {
            let (side, labels) = (self.side(link)?, Arc::clone(&link.labels));
            Some((link.node.clone(), Neighbour { life: link.life, side, labels }))
        });
        let neighbours = neighbours.collect();
        self.table.linked(neighbours);
    }

    /// Neighbours that lead to other sites and are not asked yet.
    fn take_unasked(&mut self) -> Vec<(NodeId, Incarnation)> {
        let asks = self.linked.iter().filter(|link| match self.side(link) {
            Some(Side::Outside) => true,
            Some(Side::Inside) => link.leads,
            Some(Side::Visitor) | None => false,
        });
        let asks: Vec<_> = asks.map(|link| (link.node.clone(), link.life)).collect();
        asks.into_iter().filter(|one| self.asked.insert(one.clone())).collect()
    }

    /// Hubs that could take the place of this node: first others of its site, then those behind it.
    fn other_hubs(&self) -> Vec<Address> {
        let is_hub = |link: &&Link| !link.is_no_hub && self.side(link) == Some(Side::Inside);
        let of_site = self.linked.iter().filter(is_hub);
        let of_site = of_site.filter_map(|link| link.address.clone());
        let behind = self.joined.values().filter_map(|behind| behind.address.clone());
        of_site.chain(behind).take(HUBS_MAX).collect()
    }
}

/// What an [`Uplinks`] sees of the node.
struct Sight<'a> {
    table: &'a Table,
    linked: &'a [Link],
}

impl View for Sight<'_> {
    fn linked(&self, address: &Address) -> Option<NodeId> {
        let at = self.linked.iter().find(|link| link.uplink.as_ref() == Some(address));
        at.map(|link| link.node.clone())
    }

    fn has_other_way(&self, node: &NodeId) -> bool {
        self.table.has_other_way(node)
    }
}

/// A hub that has refused the question itself does not know it, or may not be asked.
fn refusal(error: &RequestError) -> Option<Joined> {
    let RequestError::Handler { code, message, .. } = error else { return None };
    let text = match *code == ErrorCode::NoHandler {
        true => "it runs a build that cannot be a hub".to_owned(),
        false => message.clone(),
    };
    Some(Joined { refusal: Some((Reason::Rule, text)), hubs: Vec::new() })
}

/// The names on a way, as people read them.
fn path(way: &[NodeId]) -> String {
    way.iter().map(NodeId::as_str).collect::<Vec<_>>().join(" > ")
}

fn malformed(_: Malformed) -> HandlerError {
    HandlerError::new(ErrorCode::InvalidPayload, "malformed, see docs/internals/sites.md")
}

fn stops() -> HandlerError {
    HandlerError::new(ErrorCode::ShuttingDown, "the node stops")
}
