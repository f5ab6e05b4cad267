//! Which hub a node is behind, when it goes to the next one, and when it leaves that to others of its site.
//!
//! ```text
//! Dialing ──linked──> Joining ──accepted──> Joined ──lost──> Dialing the next
//!    ^                   │  refused: full           │ others of the site have a way there too
//!    ├───────────────────┘                          v
//!    └──the others have none any more──────── StandingBy <── refused: there is a way already
//! ```
//!
//! The sites and their uplinks must form a tree. A hub refuses whom it reaches in another way. If two uplinks of one
//! circle were made at the same moment, both ends notice a little later, and the first to do so gives up.
//!
//! Pure: time enters as `now`, and what the node sees as a [`View`].

use std::time::Duration;

use super::wire::{HUBS_MAX, Joined, Reason};
use crate::id::NodeId;
use crate::time::{Time, earliest};
use crate::transport::Address;

/// How long a hub has to answer before the next one is tried.
const DIAL_MAX: Duration = Duration::from_secs(3);
/// How long all hubs are left alone when each of them has refused.
const REST: Duration = Duration::from_secs(5);
/// The time between two looks at the hub's list of others, and at whether it still knows this node.
const RENEW: Duration = Duration::from_secs(30);
/// How long a node that was refused for another way waits to hear of that way itself.
const NEWS_MAX: Duration = Duration::from_secs(1);
/// How long there may be a second way to the hub: ways take a moment to disappear everywhere.
const SECOND_WAY_MAX: Duration = Duration::from_secs(3);

/// What the node sees.
pub(super) trait View {
    /// Who is linked at an address of a hub.
    fn linked(&self, address: &Address) -> Option<NodeId>;
    /// Whether a node can be reached, other than by a link that was dialed to it as a hub.
    fn has_other_way(&self, node: &NodeId) -> bool;
}

/// What the shell has to do.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Action {
    Dial(Address),
    HangUp(Address),
    /// Ask this node to be the hub.
    Join(NodeId),
    /// For people: a hub did not let this node in.
    Refused {
        address: Address,
        reason: Reason,
        text: String,
    },
}

/// How a node is connected with other sites.
#[derive(Clone, Debug, Eq, PartialEq, serde::Serialize)]
#[serde(tag = "state", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Uplink {
    /// It looks for a hub that lets it in.
    Connecting {
        /// The address that it tries.
        address: Address,
    },
    /// It is behind a hub.
    Joined {
        /// The hub.
        hub: NodeId,
        /// Its address.
        address: Address,
    },
    /// Other nodes of its site lead there.
    StandingBy {
        /// The hub.
        hub: NodeId,
    },
    /// No hub lets it in; it tries again in a moment.
    Resting,
}

/// See the [module](self).
#[derive(Debug)]
pub(super) struct Uplinks {
    /// Hubs that this node was given, the preferred one first.
    given: Vec<Address>,
    /// Hubs that the last one has named.
    named: Vec<Address>,
    /// Where this node is dialed: when it comes to itself in the list, it is the hub of those behind it.
    own: Option<Address>,
    /// The place in the list of both.
    at: usize,
    /// Hubs that have refused, one after the other.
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
        leave_at: Option<Time>,
    },
    Joining {
        hub: NodeId,
    },
    Resting {
        until: Time,
    },
    /// It looks at the other way from then on, whenever something changes.
    StandingBy {
        hub: NodeId,
        until: Option<Time>,
    },
}

impl Uplinks {
    /// Hubs in the order in which they are tried. There must be one.
    pub(super) fn new(given: Vec<Address>, own: Option<Address>, rng: fastrand::Rng) -> Self {
        let state = State::Resting { until: Time::ZERO };
        Self { given, named: Vec::new(), own, at: 0, refusals: 0, state, rng }
    }

    fn hubs(&self) -> impl Iterator<Item = &Address> {
        self.given.iter().chain(&self.named)
    }

    fn address(&self) -> &Address {
        self.hubs().nth(self.at).unwrap_or(&self.given[0])
    }

    /// The hub, and where it is.
    pub(super) fn hub(&self) -> Option<&NodeId> {
        match &self.state {
            State::Joined { hub, .. } => Some(hub),
            State::Dialing { .. }
            | State::Joining { .. }
            | State::Resting { .. }
            | State::StandingBy { .. } => None,
        }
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

    /// Looks at what has changed, and at the time.
    pub(super) fn step(&mut self, now: Time, view: &impl View) -> Vec<Action> {
        let address = self.address().clone();
        let linked = view.linked(&address);
        match &mut self.state {
            State::Dialing { until } => match linked {
                Some(hub) => {
                    self.state = State::Joining { hub: hub.clone() };
                    vec![Action::Join(hub)]
                }
                None if now >= *until && self.hubs().nth(1).is_some() => self.next(now),
                None => Vec::new(),
            },
            State::Joined { hub, .. } | State::Joining { hub } if linked.as_ref() != Some(hub) => {
                self.next(now)
            }
            State::Joining { .. } => Vec::new(),
            State::Joined { hub, renew_at, leave_at } => {
                let hub = hub.clone();
                if !view.has_other_way(&hub) {
                    *leave_at = None;
                } else {
                    let patience = SECOND_WAY_MAX.mul_f64(1.0 + self.rng.f64());
                    if now >= *leave_at.get_or_insert(now + patience) {
                        self.state = State::StandingBy { hub, until: Some(now + REST) };
                        return vec![Action::HangUp(address)];
                    }
                }
                if now < *renew_at {
                    return Vec::new();
                }
                *renew_at = now + RENEW;
                vec![Action::Join(hub)]
            }
            State::Resting { until } if now >= *until => self.dial(now),
            State::StandingBy { hub, until } if until.is_none_or(|until| now >= until) => {
                if !view.has_other_way(hub) {
                    return self.dial(now);
                }
                *until = None;
                Vec::new()
            }
            State::Resting { .. } | State::StandingBy { .. } => Vec::new(),
        }
    }

    /// Takes what a hub has answered; none if it has not.
    pub(super) fn answered(
        &mut self,
        now: Time,
        from: &NodeId,
        answer: Option<Joined>,
    ) -> Vec<Action> {
        let (State::Joining { hub } | State::Joined { hub, .. }) = &self.state else {
            return Vec::new();
        };
        if hub != from {
            return Vec::new();
        }
        let (hub, address) = (hub.clone(), self.address().clone());
        let was_joined = matches!(self.state, State::Joined { .. });
        let Some(Joined { refusal, hubs }) = answer else {
            // A hub that knows this node may be slow for once. If it is lost, its link is too.
            return if was_joined { Vec::new() } else { self.refused(now, address) };
        };
        self.take_named(&address, hubs);
        let Some((reason, text)) = refusal else {
            self.refusals = 0;
            if !was_joined {
                let renew_at = now + RENEW;
                self.state = State::Joined { hub, renew_at, leave_at: None };
            }
            return Vec::new();
        };
        let refused = Action::Refused { address: address.clone(), reason, text };
        let mut actions = match reason {
            Reason::Loop => {
                // Its own table may not have the other way yet.
                let until = now + NEWS_MAX.mul_f64(1.0 + self.rng.f64());
                self.state = State::StandingBy { hub, until: Some(until) };
                vec![Action::HangUp(address)]
            }
            Reason::Full | Reason::Rule => self.refused(now, address),
        };
        actions.push(refused);
        actions
    }

    /// Takes the hubs that the present one names, without losing the place in the list.
    fn take_named(&mut self, present: &Address, hubs: Vec<Address>) {
        let is_new = |hub: &Address| !self.given.contains(hub);
        self.named = hubs.into_iter().filter(is_new).take(HUBS_MAX).collect();
        let place = self.hubs().position(|hub| hub == present);
        self.at = place.unwrap_or_else(|| {
            self.named.insert(0, present.clone());
            self.given.len()
        });
    }

    fn refused(&mut self, now: Time, address: Address) -> Vec<Action> {
        self.refusals += 1;
        if self.refusals < self.hubs().count() {
            return self.next(now);
        }
        (self.refusals, self.at) = (0, 0);
        self.state = State::Resting { until: now + REST.mul_f64(1.0 + self.rng.f64()) };
        vec![Action::HangUp(address)]
    }

    /// Goes to the next hub of the list.
    fn next(&mut self, now: Time) -> Vec<Action> {
        let former = self.address().clone();
        self.at = (self.at + 1) % self.hubs().count();
        if self.own.as_ref() == Some(self.address()) {
            // All before this node are lost. Those behind it in the list come here, while it looks for the former.
            self.at = 0;
        }
        if *self.address() == former {
            self.state = State::Dialing { until: now + DIAL_MAX };
            return Vec::new();
        }
        let mut actions = vec![Action::HangUp(former)];
        actions.extend(self.dial(now));
        actions
    }

    fn dial(&mut self, now: Time) -> Vec<Action> {
        self.state = State::Dialing { until: now + DIAL_MAX };
        vec![Action::Dial(self.address().clone())]
    }

    /// When [`step`](Self::step) has something to do, whatever happens.
    pub(super) fn poll_timeout(&self) -> Option<Time> {
        match &self.state {
            State::Dialing { until } => self.hubs().nth(1).map(|_| *until),
            State::Joined { renew_at, leave_at, .. } => earliest(Some(*renew_at), *leave_at),
            State::Joining { .. } => None,
            State::Resting { until } => Some(*until),
            State::StandingBy { until, .. } => *until,
        }
    }
}

#[cfg(test)]
mod tests;
