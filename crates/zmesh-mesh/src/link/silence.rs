//! Finds out whether a link that has gone silent is broken, long before the ghost timeout, and
//! [suspends](super::suspension) a broken link in favour of a relay.
//!
//! Silence alone proves nothing: the peer may pause, or the link may be slow. So the node first asks
//! for an echo on the link. If none comes, it asks the peer through relays, or on a second link. A peer
//! that answers there runs, sends the echo again, and says when it last heard this node. The link is
//! broken if two such answers in a row show that one of its directions carries nothing.
//!
//! [`Silence`] decides when to ask and what the answers mean, and the core exchanges the checks. Their
//! format is specified in `docs/internals/routes.md`.
//!
//! Pure: time enters as `now`.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use zmesh_base::{NodeId, SmallMap, Time};
use zmesh_protocol::codec::{Malformed, Reader, Writer};
use zmesh_protocol::replica::labels::MEMBERS_LABEL;
use zmesh_transport::keys::Role;
use zmesh_transport::transport::Route;

use crate::core::Core;
use crate::message::{CHECK_SUBJECT, Message};
use crate::peers::has_tunnels;

/// Asks for an echo on the silent link itself.
const PROBE: u8 = 0;
const ECHO: u8 = 1;
/// Asks for an echo and an answer, through a relay or on the peer's other link.
const ASK: u8 = 2;
const ANSWER: u8 = 3;
/// The round of the probes of a suspended link. Only their echo shows that both directions work.
const SUSPENDED_ROUND: u8 = u8::MAX;

/// A check of the links between the node that asks and its peer.
#[derive(Debug)]
struct Check {
    kind: u8,
    round: u8,
    asker: NodeId,
    peer: NodeId,
    /// Whether the asker has dialed the link.
    is_upstream: bool,
    /// In an answer: the milliseconds since the peer has heard the asker on that link.
    silent_ms: u32,
}

impl Check {
    fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(self.kind);
        out.put_u8(self.round);
        out.put_name(self.asker.as_str().as_bytes());
        out.put_name(self.peer.as_str().as_bytes());
        out.put_u8(u8::from(self.is_upstream));
        out.put_u32_le(self.silent_ms);
        out.freeze()
    }

    fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        let name = |input: &mut Bytes| NodeId::new(&input.text()?).map_err(|_| Malformed);
        Ok(Self {
            kind: input.u8()?,
            round: input.u8()?,
            asker: name(&mut input)?,
            peer: name(&mut input)?,
            is_upstream: input.flag()?,
            silent_ms: input.u32()?,
        })
    }
}

impl<T> Core<T> {
    /// Sends the checks that are due. Members use no relays, and Raft watches the links between them.
    pub(crate) fn check_silent_links(&mut self, now: Time) {
        if !self.silence.is_due(now) {
            return;
        }
        let unanswered = self.unanswered_links();
        let mut due = self.silence.scan(now, unanswered, |route| self.links.heard(route));
        due.extend(self.silence.scan_suspended(now, self.links.suspended()));
        for (route, check) in due {
            let Some(peer) = self.links.peer(route).cloned() else { continue };
            // An uplink is the only path to its site, so nothing could replace it.
            if self.is_outside(route) {
                continue;
            }
            let (kind, round, routes) = match check {
                SilenceCheck::Direct => (PROBE, 0, vec![route]),
                SilenceCheck::Suspended => (PROBE, SUSPENDED_ROUND, vec![route]),
                SilenceCheck::Relayed { round } => (ASK, round, self.detours(&peer, route)),
            };
            let asker = self.settings.identity.node.clone();
            let is_upstream = matches!(route, Route::Upstream(_));
            let check = Check { kind, round, asker, peer, is_upstream, silent_ms: 0 };
            for route in routes {
                self.send_check(now, route, &check);
            }
        }
    }

    /// The links on which nothing has arrived since their last message, if a relay or a second link
    /// could ask the peer about it.
    fn unanswered_links(&self) -> Vec<Route> {
        let has_relays = !self.is_member() && self.peers.len() > 1;
        let mut unanswered = Vec::new();
        for (node, _, labels) in self.peers.linked() {
            let Some((_, route)) = self.peers.route(node.as_str()) else { continue };
            if !self.links.is_unanswered(route) || !has_tunnels(labels) {
                continue;
            }
            let has_two_links =
                || self.peers.links(node).len() > 1 && !labels.contains_key(MEMBERS_LABEL);
            if has_relays || has_two_links() {
                unanswered.push(route);
            }
        }
        unanswered
    }

    /// The links that lead to a peer besides its `silent` one.
    fn detours(&self, peer: &NodeId, silent: Route) -> Vec<Route> {
        let is_able =
            |node: &NodeId, labels: &_| !self.is_member() && node != peer && has_tunnels(labels);
        let mut detours = self.peers.links(peer);
        detours.retain(|link| *link != silent);
        for relay in self.best_relays(is_able) {
            if let Some((_, route)) = self.peers.route(relay.as_str()) {
                detours.push(route);
            }
        }
        detours
    }

    fn send_check(&mut self, now: Time, route: Route, check: &Check) {
        self.links.push_check(now, route, Message::of_system(CHECK_SUBJECT, &check.encode()));
    }

    /// Handles a check that the neighbour `from` has sent on `route`.
    pub(crate) fn accept_check(&mut self, now: Time, route: Route, from: &NodeId, payload: Bytes) {
        let Ok(check) = Check::decode(payload) else {
            return self.counters.reject("system_payload");
        };
        let (origin, target) = match check.kind {
            PROBE => return self.send_check(now, route, &Check { kind: ECHO, ..check }),
            ASK => (&check.asker, &check.peer),
            ANSWER => (&check.peer, &check.asker),
            ECHO if check.round == SUSPENDED_ROUND => return self.resume(now, route),
            // The arrival of another echo is all that counts.
            _ => return,
        };
        let is_relayed = origin != from;
        if !self.is_itself(target.as_str()) {
            // A check passes at most one relay, so it cannot circle.
            if !is_relayed && self.peers.labels_ref(target).is_some_and(has_tunnels) {
                self.pass_check_on(now, target, &check);
            }
        } else if is_relayed && self.role(route) != Role::Peer {
            self.counters.reject("not_forwarded");
        } else if check.kind == ASK {
            self.answer_check(now, route, check);
        } else {
            self.check_answered(now, &check, is_relayed);
        }
    }

    /// One of this relay's own links may be silent too. So the check takes all, and watches them.
    fn pass_check_on(&mut self, now: Time, target: &NodeId, check: &Check) {
        let payload = check.encode();
        for link in self.peers.links(target) {
            if self.links.takes_signal(link) {
                self.links.push_packets(now, link, Message::of_system(CHECK_SUBJECT, &payload));
            }
        }
        self.silence.sent(now);
    }

    fn answer_check(&mut self, now: Time, detour: Route, mut check: Check) {
        let mut links = self.peers.links(&check.asker).into_iter();
        // The link that the asker has dialed is an inbound one here.
        let link = links.find(|link| matches!(link, Route::Downstream(_)) == check.is_upstream);
        let silent_ms = match link.and_then(|link| self.links.heard(link)) {
            Some(heard) => {
                u32::try_from(now.saturating_since(heard).as_millis()).unwrap_or(u32::MAX)
            }
            None => u32::MAX,
        };
        check.kind = ECHO;
        if let Some(link) = link {
            self.send_check(now, link, &check);
        }
        self.send_check(now, detour, &Check { kind: ANSWER, silent_ms, ..check });
    }

    fn check_answered(&mut self, now: Time, check: &Check, is_relayed: bool) {
        let Check { peer, round, silent_ms, .. } = check;
        let Some((_, route)) = self.peers.route(peer.as_str()) else { return };
        let silent_for = Duration::from_millis((*silent_ms).into());
        let heard = self.links.heard(route).unwrap_or(Time::ZERO);
        if !self.silence.answered(now, route, *round, silent_for, heard) {
            return;
        }
        tracing::warn!(%peer, "leaving a link that is silent although its peer runs");
        // A second link that worked would have brought the answer sooner than a relay.
        for link in if is_relayed { self.peers.links(peer) } else { vec![route] } {
            self.suspend(now, link);
        }
        self.silence.sent(now);
        if is_relayed && self.peers.via(peer).is_none() {
            self.unreached.broken(now, peer);
        }
    }
}

/// The time between two looks at the links, while messages are sent.
const SCAN_INTERVAL: Duration = Duration::from_millis(200);
/// The time between two steps, which is longer than a retransmission of TCP takes.
const STEP: Duration = Duration::from_millis(400);
/// How long relays are given for an answer before they are asked again.
const RELAYED_RETRY: Duration = Duration::from_secs(2);
/// The number of answers that must show the fault.
const STRIKES_MAX: u8 = 2;

/// The links that have carried a message, and have been silent since.
#[derive(Debug, Default)]
pub(crate) struct Silence {
    suspects: SmallMap<Route, Suspect>,
    scan_at: Option<Time>,
    /// When the suspended links are probed next.
    probe_at: Time,
}

#[derive(Debug)]
struct Suspect {
    since: Time,
    step_at: Time,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Stage {
    Waiting,
    /// An echo was requested on the link.
    Probed,
    /// Relays were asked, and this many answers have shown the fault.
    Relayed {
        strikes: u8,
    },
}

/// What to send about a silent link.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum SilenceCheck {
    Direct,
    Suspended,
    /// The answer repeats the round.
    Relayed {
        round: u8,
    },
}

impl Silence {
    /// Records that a request or tick was sent.
    #[inline]
    pub(crate) fn sent(&mut self, now: Time) {
        if self.scan_at.is_none() {
            self.scan_at = Some(now + SCAN_INTERVAL);
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        self.scan_at
    }

    fn is_due(&mut self, now: Time) -> bool {
        self.scan_at.take_if(|at| *at <= now).is_some()
    }

    /// Returns the checks that are due. Nothing has arrived on the `unanswered` links since their
    /// last message. `heard` returns when a link last carried anything; `None` if it has ended.
    fn scan(
        &mut self,
        now: Time,
        unanswered: Vec<Route>,
        heard: impl Fn(Route) -> Option<Time>,
    ) -> Vec<(Route, SilenceCheck)> {
        // Once the peer has answered a relay, only its next answer shows that both directions work.
        self.suspects.retain(|route, suspect| {
            let has_strikes = matches!(suspect.stage, Stage::Relayed { strikes: 1.. });
            heard(*route).is_some_and(|heard| heard < suspect.since || has_strikes)
        });
        for route in unanswered {
            let suspect = Suspect { since: now, step_at: now + STEP, stage: Stage::Waiting };
            self.suspects.entry(route).or_insert(suspect);
        }
        self.scan_at = (!self.suspects.is_empty()).then_some(now + SCAN_INTERVAL);
        let due = self.suspects.iter_mut().filter(|(_, suspect)| suspect.step_at <= now);
        due.map(|(route, suspect)| (*route, suspect.step(now))).collect()
    }

    /// Returns the probes of the suspended links, if they are due. The ghost timeout bounds their
    /// number.
    fn scan_suspended(
        &mut self,
        now: Time,
        suspended: impl Iterator<Item = Route>,
    ) -> Vec<(Route, SilenceCheck)> {
        let mut probes = Vec::from_iter(suspended.map(|route| (route, SilenceCheck::Suspended)));
        if !probes.is_empty() {
            self.sent(now);
        }
        if now < self.probe_at {
            probes.clear();
        } else if !probes.is_empty() {
            self.probe_at = now + RELAYED_RETRY;
        }
        probes
    }

    /// Handles the answer through a relay of a peer that has not heard this node for `silent_for`.
    /// Returns whether the link, which last carried anything at `heard`, is broken.
    fn answered(
        &mut self,
        now: Time,
        route: Route,
        round: u8,
        silent_for: Duration,
        heard: Time,
    ) -> bool {
        let Some(suspect) = self.suspects.get_mut(&route) else { return false };
        // Several relays may bring the same answer, which must count only once.
        if suspect.stage != (Stage::Relayed { strikes: round }) {
            return false;
        }
        debug_assert!(round < STRIKES_MAX, "a suspect is removed with its last strike");
        let works = heard >= suspect.since && silent_for < now.saturating_since(suspect.since);
        let strikes = round + 1;
        suspect.stage = Stage::Relayed { strikes };
        suspect.step_at = now + SCAN_INTERVAL;
        if works || strikes == STRIKES_MAX {
            self.suspects.remove(&route);
        }
        !works && strikes == STRIKES_MAX
    }
}

impl Suspect {
    fn step(&mut self, now: Time) -> SilenceCheck {
        let round = match self.stage {
            Stage::Waiting => {
                self.stage = Stage::Probed;
                self.step_at = now + STEP;
                return SilenceCheck::Direct;
            }
            Stage::Probed => 0,
            Stage::Relayed { strikes } => strikes,
        };
        self.stage = Stage::Relayed { strikes: round };
        self.step_at = now + RELAYED_RETRY;
        SilenceCheck::Relayed { round }
    }
}
