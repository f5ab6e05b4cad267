//! Uplink selection: which hub a node joins, when it fails over, and when it stands by for another
//! node of its site.
//!
//! ```text
//! Dialing ──linked──> Joining ──accepted──> Joined ──lost──> Dialing the same
//!    ^                   │  refused: full           │ the site has another route to the hub
//!    ├───────────────────┘                          v
//!    └──the other route is lost────────────── StandingBy <── refused: a route already exists
//! ```
//!
//! A hub that was lost is retried first. If it stays silent, the others are tried in turn, but the
//! lost hub and the configured ones stay dialed, and the first to answer is joined.
//!
//! A hub that drains is replaced while it still forwards, so that no message is lost in between.
//!
//! The sites and their uplinks must form a tree. A hub refuses a node that it already reaches by
//! another route. If two concurrent uplinks create a cycle, both of their nodes detect it. The sites
//! would be split if both left their hubs, so they take turns by name, and the first ends the cycle.
//! Its surplus link carries no new messages, and is closed once those in flight have ended.
//!
//! Pure: time enters as `now`, and the node's links and routes as a [`UplinkView`].

use std::fmt;
use std::time::Duration;

use zmesh_base::limit::HUB_DIAL_TIMEOUT;
use zmesh_base::{NodeId, Time, earliest};
use zmesh_transport::transport::Address;

use super::scope::is_shared;
use super::wire::{HUBS_MAX, JoinReply, Reason};

/// How long a lost hub is the only one that is dialed.
const HEAD_START: Duration = Duration::from_secs(1);
/// The backoff after every hub has refused.
const BACKOFF: Duration = Duration::from_secs(5);
/// The interval at which the join is renewed, which also refreshes the list of alternative hubs.
const RENEW_INTERVAL: Duration = Duration::from_secs(30);
/// How long a node that was refused because of an existing route waits to learn that route.
const ROUTE_WAIT: Duration = Duration::from_secs(1);
/// How long a second route to the hub is tolerated: withdrawals take time to propagate.
const SECOND_ROUTE_GRACE: Duration = Duration::from_secs(3);
/// The time between the turns of a cycle's nodes to leave. At least half of it is left for the next
/// node to learn that the cycle has ended.
const LEAVE_TURN: Duration = Duration::from_secs(2);
/// How long a surplus link stays for the requests in flight on it.
const SURPLUS_LINGER: Duration = Duration::from_secs(60);

/// The node's links and routes.
pub(super) trait UplinkView {
    /// The node that is linked at a hub address.
    fn linked(&self, address: &Address) -> Option<NodeId>;
    /// A route to a node other than the uplink dialed to it, including both endpoints.
    fn other_route(&self, node: &NodeId) -> Option<Vec<NodeId>>;
    /// Whether a node is about to stop.
    fn is_draining(&self, node: &NodeId) -> bool;
    /// Whether another node of this site listens at an address.
    fn is_of_site(&self, address: &Address) -> bool;
}

/// An action for the shell to perform.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum UplinkAction {
    Dial(Address),
    HangUp(Address),
    /// Ask this node to be the hub.
    Join(NodeId),
    /// Tell this hub to use another route, and hang up at this address if it cannot.
    Leave(NodeId, Address),
    /// Log that the link to the hub is lost.
    Lost(NodeId),
    /// Log that this node has a hub again, and after how long.
    Restored(NodeId, Duration),
    /// Log that a hub refused this node.
    Refused {
        address: Address,
        reason: Reason,
        text: String,
    },
}

/// The state of a node's connection to other sites.
#[derive(Clone, Debug, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
#[serde(tag = "state", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Uplink {
    /// The node is looking for a hub that admits it.
    Connecting {
        /// The address being tried.
        address: Address,
    },
    /// The node has joined a hub.
    Joined {
        /// The hub.
        hub: NodeId,
        /// The hub's address.
        address: Address,
    },
    /// The hub is reached through other nodes of this site.
    StandingBy {
        /// The hub.
        hub: NodeId,
    },
    /// Every hub refused the node; it retries after a backoff.
    Resting,
}

impl Uplink {
    /// Whether the node reaches a hub, itself or through another node of its site.
    pub fn reaches_hub(&self) -> bool {
        matches!(self, Self::Joined { .. } | Self::StandingBy { .. })
    }
}

impl fmt::Display for Uplink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connecting { address } => write!(f, "down, trying {address}"),
            Self::Joined { hub, address } => write!(f, "joined to {hub} at {address}"),
            Self::Resting => f.write_str("down, refused by every hub"),
            Self::StandingBy { hub } => write!(f, "standing by for {hub}"),
        }
    }
}

/// The state machine that selects a node's hub.
#[derive(Debug)]
pub(super) struct Uplinks {
    /// The configured hubs, in order of preference.
    configured: Vec<Address>,
    /// Alternative hubs advertised by the last hub.
    advertised: Vec<Address>,
    /// This node's address. If failover reaches this address in the hub list, this node becomes the
    /// hub of the nodes listed after it.
    own: Option<Address>,
    /// The index of the current hub in the concatenation of `configured` and `advertised`.
    at: usize,
    // The next three fields outlast a change of the state, because a failover passes through
    // `Dialing` and `Joining` once for each hub that it tries.
    /// The hubs that stay dialed in addition to the current one, in order of preference.
    kept: Vec<Address>,
    /// The draining hub that is being replaced. Its link stays until it stops.
    former: Option<(NodeId, Address)>,
    /// The hub that was lost and when, until another route exists.
    outage: Option<(Address, Time)>,
    /// The number of consecutive refusals.
    refusals: usize,
    state: State,
    rng: fastrand::Rng,
}

#[derive(Debug)]
enum State {
    Dialing {
        until: Time,
    },
    Joined {
        hub: NodeId,
        renew_at: Time,
        cycle: Option<UplinkCycle>,
    },
    Joining {
        hub: NodeId,
    },
    Resting {
        until: Time,
    },
    /// The hub is reachable by another route. Once `until` has passed, that route is rechecked on
    /// every change.
    StandingBy {
        hub: NodeId,
        until: Option<Time>,
        /// When the surplus link to the hub is closed; `None` once it is.
        hang_up_at: Option<Time>,
    },
}

/// A second route to the hub, and when this node leaves the hub if that route lasts.
#[derive(Debug)]
struct UplinkCycle {
    route: Vec<NodeId>,
    leave_at: Time,
}

impl UplinkCycle {
    fn new(now: Time, route: Vec<NodeId>, jitter: f64) -> Self {
        // The route starts at this node, whose turn comes after those of all greater names.
        let turn = route.iter().filter(|node| Some(*node) > route.first()).count();
        let leave_at = now + SECOND_ROUTE_GRACE + LEAVE_TURN.mul_f64(turn as f64 + jitter / 2.0);
        Self { route, leave_at }
    }
}

impl Uplinks {
    /// `configured` lists the hubs in the order in which they are tried, and must not be empty.
    pub(super) fn new(configured: Vec<Address>, own: Option<Address>, rng: fastrand::Rng) -> Self {
        Self {
            configured,
            advertised: Vec::new(),
            own,
            at: 0,
            kept: Vec::new(),
            former: None,
            outage: None,
            refusals: 0,
            state: State::Resting { until: Time::ZERO },
            rng,
        }
    }

    fn hubs(&self) -> impl Iterator<Item = &Address> {
        self.configured.iter().chain(&self.advertised)
    }

    fn address(&self) -> &Address {
        self.hubs().nth(self.at).unwrap_or(&self.configured[0])
    }

    /// Whether this node has joined a hub, and still uses it.
    pub(super) fn is_hub(&self, node: &NodeId) -> bool {
        matches!(&self.state, State::Joined { hub, .. } if hub == node)
            || self.former.as_ref().is_some_and(|(hub, _)| hub == node)
    }

    pub(super) fn status(&self) -> Uplink {
        let address = self.address().clone();
        match &self.state {
            State::Dialing { .. } | State::Joining { .. } => Uplink::Connecting { address },
            State::Joined { hub, .. } => Uplink::Joined { hub: hub.clone(), address },
            State::Resting { .. } => Uplink::Resting,
            State::StandingBy { hub, .. } => Uplink::StandingBy { hub: hub.clone() },
        }
    }

    /// Advances the state machine for the current view and time.
    pub(super) fn step(&mut self, now: Time, view: &impl UplinkView) -> Vec<UplinkAction> {
        let mut actions = Vec::from_iter(self.forget_former(now, view));
        let is_linked = view.linked(self.address()).is_some();
        if let State::StandingBy { hang_up_at, .. } = &mut self.state
            && hang_up_at.is_some_and(|at| now >= at || !is_linked)
        {
            *hang_up_at = None;
            actions.push(UplinkAction::HangUp(self.address().clone()));
        }
        actions.extend(self.advance(now, view));
        actions
    }

    /// Ends a replacement once the draining hub has stopped.
    fn forget_former(&mut self, now: Time, view: &impl UplinkView) -> Option<UplinkAction> {
        let has_stopped = |(hub, address): &mut (NodeId, Address)| {
            view.linked(address).as_ref() != Some(hub) || !view.is_draining(hub)
        };
        let (hub, address) = self.former.take_if(has_stopped)?;
        if matches!(self.state, State::Dialing { .. }) {
            self.outage = Some((address.clone(), now));
            if self.kept.contains(&address) || *self.address() == address {
                return Some(UplinkAction::Lost(hub));
            }
        }
        Some(UplinkAction::HangUp(address))
    }

    fn advance(&mut self, now: Time, view: &impl UplinkView) -> Vec<UplinkAction> {
        let has_choice = self.hubs().nth(1).is_some();
        let address = self.address().clone();
        let linked = view.linked(&address);
        match &mut self.state {
            State::Dialing { until } => {
                let is_due = now >= *until && has_choice;
                match self.join_first(view) {
                    Some(actions) => actions,
                    None if is_due => self.next(now, self.stays_dialed(&address)),
                    None => Vec::new(),
                }
            }
            State::Joined { hub, .. } if linked.as_ref() != Some(hub) => {
                let hub = hub.clone();
                self.lost(now, hub, address)
            }
            State::Joined { hub, .. } if has_choice && view.is_draining(hub) => {
                self.former = Some((hub.clone(), address));
                self.next(now, true)
            }
            State::Joining { hub } if linked.as_ref() != Some(hub) => {
                self.next(now, self.stays_dialed(&address))
            }
            State::Joining { .. } => Vec::new(),
            State::Joined { hub, renew_at, cycle } => {
                let hub = hub.clone();
                *cycle = match (view.other_route(&hub), cycle.take()) {
                    (None, _) => None,
                    (Some(route), Some(known)) if known.route == route => Some(known),
                    // A changed route may be a passing one too, so its wait starts anew.
                    (Some(route), _) => Some(UplinkCycle::new(now, route, self.rng.f64())),
                };
                if cycle.as_ref().is_some_and(|cycle| now >= cycle.leave_at) {
                    self.stand_by(now, hub.clone(), BACKOFF);
                    return vec![UplinkAction::Leave(hub, address)];
                }
                if now < *renew_at {
                    return Vec::new();
                }
                *renew_at = now + RENEW_INTERVAL;
                vec![UplinkAction::Join(hub)]
            }
            State::Resting { until } if now >= *until => self.dial(now),
            State::StandingBy { hub, until, hang_up_at }
                if until.is_none_or(|until| now >= until) =>
            {
                if view.other_route(hub).is_some() {
                    *until = None;
                    return Vec::new();
                }
                // The other route is lost. The surplus link can take over, if it is still open.
                if hang_up_at.is_some()
                    && let Some(actions) = self.join_first(view)
                {
                    return actions;
                }
                self.dial(now)
            }
            State::Resting { .. } | State::StandingBy { .. } => Vec::new(),
        }
    }

    /// Leaves the hub to another route, and checks after `wait` that there is one.
    fn stand_by(&mut self, now: Time, hub: NodeId, wait: Duration) {
        let hang_up_at = Some(now + SURPLUS_LINGER);
        self.state = State::StandingBy { hub, until: Some(now + wait), hang_up_at };
        self.outage = None;
    }

    /// Starts over with a hub that was lost. A connection that went silent may never recover, so
    /// it is replaced.
    fn lost(&mut self, now: Time, hub: NodeId, address: Address) -> Vec<UplinkAction> {
        self.state = State::Dialing { until: now + HEAD_START };
        let mut actions = vec![
            UplinkAction::Lost(hub),
            UplinkAction::HangUp(address.clone()),
            UplinkAction::Dial(address.clone()),
        ];
        // A fallback hub must not delay the return to the preferred one.
        if !self.configured.contains(&address) {
            self.kept.push(self.configured[0].clone());
            actions.push(UplinkAction::Dial(self.configured[0].clone()));
        }
        self.outage = Some((address, now));
        actions
    }

    /// Joins the first dialed hub that is linked, and hangs up on the others.
    fn join_first(&mut self, view: &impl UplinkView) -> Option<Vec<UplinkAction>> {
        let mut dialed = self.kept.clone();
        dialed.push(self.address().clone());
        // The draining hub is linked, but it is the one to replace.
        if let Some((_, draining)) = &self.former {
            dialed.retain(|address| address != draining);
        }
        let (address, hub) =
            dialed.iter().find_map(|address| Some((address, view.linked(address)?)))?;
        let at = self.hubs().position(|known| known == address)?;
        self.at = at;
        self.kept.clear();
        self.state = State::Joining { hub: hub.clone() };
        let mut actions = Vec::new();
        for other in &dialed {
            if other != address {
                actions.push(UplinkAction::HangUp(other.clone()));
            }
        }
        actions.push(UplinkAction::Join(hub));
        Some(actions)
    }

    fn stays_dialed(&self, hub: &Address) -> bool {
        self.configured.contains(hub) || self.outage.as_ref().is_some_and(|(lost, _)| lost == hub)
    }

    /// Handles a hub's response to a join; `None` if there was no response.
    pub(super) fn answered(
        &mut self,
        now: Time,
        from: &NodeId,
        answer: Option<JoinReply>,
        view: &impl UplinkView,
    ) -> Vec<UplinkAction> {
        let (State::Joining { hub } | State::Joined { hub, .. }) = &self.state else {
            return Vec::new();
        };
        if hub != from {
            return Vec::new();
        }
        let hub = hub.clone();
        let address = self.address().clone();
        let was_joined = matches!(self.state, State::Joined { .. });
        let Some(JoinReply { refusal, hubs }) = answer else {
            // A hub that we have already joined may just be slow. If the hub is really lost, its
            // link goes down, which triggers failover.
            return if was_joined { Vec::new() } else { self.refused(now, address) };
        };
        self.set_advertised(&address, hubs, view);
        let Some((reason, text)) = refusal else {
            self.refusals = 0;
            if !was_joined {
                let renew_at = now + RENEW_INTERVAL;
                self.state = State::Joined { hub: hub.clone(), renew_at, cycle: None };
            }
            return match self.outage.take() {
                Some((_, since)) => vec![UplinkAction::Restored(hub, now.saturating_since(since))],
                None => Vec::new(),
            };
        };
        let refused = UplinkAction::Refused { address: address.clone(), reason, text };
        let mut actions = match reason {
            Reason::Loop => {
                // This node's table may not have the other route yet.
                let wait = ROUTE_WAIT.mul_f64(1.0 + self.rng.f64());
                self.stand_by(now, hub.clone(), wait);
                vec![UplinkAction::Leave(hub, address)]
            }
            Reason::Full | Reason::Rule => self.refused(now, address),
        };
        actions.push(refused);
        actions
    }

    /// Stores the hubs that the current hub advertises, keeping the position in the list.
    fn set_advertised(&mut self, present: &Address, hubs: Vec<Address>, view: &impl UplinkView) {
        let is_usable = |hub: &Address| {
            !self.configured.contains(hub) && is_shared(hub, present) && !view.is_of_site(hub)
        };
        self.advertised = hubs.into_iter().filter(is_usable).take(HUBS_MAX).collect();
        let place = self.hubs().position(|hub| hub == present);
        if let Some(place) = place {
            self.at = place;
        } else {
            // A hub does not advertise itself, but must stay in the list while it is in use.
            self.advertised.insert(0, present.clone());
            self.at = self.configured.len();
        }
        debug_assert_eq!(self.address(), present, "the current hub stays the same");
    }

    fn refused(&mut self, now: Time, address: Address) -> Vec<UplinkAction> {
        self.refusals += 1;
        if self.refusals < self.hubs().count() {
            return self.next(now, false);
        }
        self.refusals = 0;
        self.at = 0;
        self.state = State::Resting { until: now + BACKOFF.mul_f64(1.0 + self.rng.f64()) };
        vec![UplinkAction::HangUp(address)]
    }

    /// Fails over to the next hub in the list. `keep` leaves the current one dialed.
    fn next(&mut self, now: Time, keep: bool) -> Vec<UplinkAction> {
        let former = self.address().clone();
        self.at = (self.at + 1) % self.hubs().count();
        if self.own.as_ref() == Some(self.address()) {
            // All hubs listed before this node are lost. The nodes listed after it will join this
            // node, while this node keeps retrying the earlier hubs.
            self.at = 0;
        }
        self.state = State::Dialing { until: now + HUB_DIAL_TIMEOUT };
        let next = self.address().clone();
        if next == former {
            return Vec::new();
        }
        let mut actions = Vec::new();
        if keep {
            self.kept.push(former);
        } else {
            actions.push(UplinkAction::HangUp(former));
        }
        match self.kept.iter().position(|kept| *kept == next) {
            Some(position) => drop(self.kept.remove(position)),
            None => actions.push(UplinkAction::Dial(next)),
        }
        actions
    }

    fn dial(&mut self, now: Time) -> Vec<UplinkAction> {
        self.state = State::Dialing { until: now + HUB_DIAL_TIMEOUT };
        vec![UplinkAction::Dial(self.address().clone())]
    }

    /// When [`step`](Self::step) is due even if the view does not change.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        match &self.state {
            State::Dialing { until } => self.hubs().nth(1).map(|_| *until),
            State::Joined { renew_at, cycle, .. } => {
                earliest(Some(*renew_at), cycle.as_ref().map(|cycle| cycle.leave_at))
            }
            State::Joining { .. } => None,
            State::Resting { until } => Some(*until),
            State::StandingBy { until, hang_up_at, .. } => earliest(*until, *hang_up_at),
        }
    }
}

#[cfg(test)]
mod tests;
