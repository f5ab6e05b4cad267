//! Sends and answers the checks of [silent links](super::state::silence), and leaves a broken link
//! for a relay. The format is specified in `docs/internals/routes.md`.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::Core;
use super::message::{CHECK_SUBJECT, Message};
use super::state::silence::SilenceCheck;
use super::wiring::Handshake;
use crate::codec::{Malformed, Reader, Writer};
use crate::id::NodeId;
use crate::keys::Role;
use crate::node::peers::has_acknowledgements;
use crate::time::Time;
use crate::transport::Route;

/// Asks the peer for an echo, and through a relay also for an answer.
const ASK: u8 = 0;
const ECHO: u8 = 1;
const ANSWER: u8 = 2;

/// A check of the links between the node that asks and its peer.
#[derive(Debug)]
struct Check {
    kind: u8,
    round: u8,
    asker: NodeId,
    peer: NodeId,
    /// In an answer: the milliseconds since the peer has heard the asker on a link.
    silent_ms: u32,
}

impl Check {
    fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(self.kind);
        out.put_u8(self.round);
        out.put_name(self.asker.as_str().as_bytes());
        out.put_name(self.peer.as_str().as_bytes());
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
            silent_ms: input.u32()?,
        })
    }
}

impl<T> Core<T> {
    /// Sends the checks that are due. A member needs none, because it never uses a relay.
    pub(super) fn check_silent_links(&mut self, now: Time) {
        if !self.silence.is_due(now) || self.is_member() || self.peers.len() < 2 {
            return;
        }
        let links = &self.links;
        let able = self.peers.linked().filter(|(_, _, labels)| has_acknowledgements(labels));
        let routes = able.filter_map(|(node, ..)| Some(self.peers.route(node.as_str())?.1));
        let unanswered = routes.filter(|route| links.is_unanswered(*route));
        for (route, check) in self.silence.scan(now, unanswered, |route| links.heard(route)) {
            let Some(peer) = self.links.peer(route).cloned() else { continue };
            let (round, routes) = match check {
                _ if self.is_outside(route) => continue,
                SilenceCheck::Direct => (0, vec![route]),
                SilenceCheck::Relayed { round } => (round, self.links_to_relays(&peer)),
            };
            let asker = self.settings.identity.node.clone();
            let check = Check { kind: ASK, round, asker, peer, silent_ms: 0 };
            routes.into_iter().for_each(|route| self.send_check(now, route, &check));
        }
    }

    fn links_to_relays(&self, peer: &NodeId) -> Vec<Route> {
        let relays = self.best_relays(|node, labels| node != peer && has_acknowledgements(labels));
        relays.iter().filter_map(|relay| Some(self.peers.route(relay.as_str())?.1)).collect()
    }

    fn send_check(&mut self, now: Time, route: Route, check: &Check) {
        self.links.push_check(now, route, Message::of_system(CHECK_SUBJECT, &check.encode()));
    }

    /// Handles a check that the neighbour `from` has sent on `route`.
    pub(super) fn accept_check(&mut self, now: Time, route: Route, from: &NodeId, payload: Bytes) {
        let Ok(check) = Check::decode(payload) else {
            return self.counters.reject("system_payload");
        };
        let (origin, target) = match check.kind {
            ASK => (&check.asker, &check.peer),
            ANSWER => (&check.peer, &check.asker),
            // Its arrival is all that counts.
            _ => return,
        };
        if !self.is_itself(target.as_str()) {
            let labels = self.peers.labels_ref(target);
            let is_valid = origin == from && labels.is_some_and(has_acknowledgements);
            if let Some((_, next)) = self.peers.route(target.as_str()).filter(|_| is_valid) {
                self.send_check(now, next, &check);
            }
        } else if origin == from && check.kind == ASK {
            self.send_check(now, route, &Check { kind: ECHO, ..check });
        } else if self.role(route) != Role::Peer {
            self.counters.reject("not_forwarded");
        } else if check.kind == ASK {
            self.answer_check(now, route, check);
        } else {
            self.check_answered(now, &check);
        }
    }

    fn answer_check(&mut self, now: Time, relay: Route, mut check: Check) {
        let links = self.peers.links(&check.asker);
        let heard = links.iter().filter_map(|link| self.links.heard(*link)).max();
        let silent_ms = heard.and_then(|at| now.saturating_since(at).as_millis().try_into().ok());
        check.kind = ECHO;
        links.into_iter().for_each(|link| self.send_check(now, link, &check));
        let silent_ms = silent_ms.unwrap_or(u32::MAX);
        self.send_check(now, relay, &Check { kind: ANSWER, silent_ms, ..check });
    }

    fn check_answered(&mut self, now: Time, check: &Check) {
        let Check { peer, round, silent_ms, .. } = check;
        let Some((_, route)) = self.peers.route(peer.as_str()) else { return };
        let silent_for = Duration::from_millis((*silent_ms).into());
        let heard = self.links.heard(route).unwrap_or(Time::ZERO);
        if !self.silence.answered(now, route, *round, silent_for, heard) {
            return;
        }
        tracing::warn!(%peer, "the link is silent although the peer runs: using a relay");
        // Both links take the same path through the network.
        for link in self.peers.links(peer) {
            match link {
                Route::Downstream(route) => {
                    self.listener.give_up(route);
                    self.drain_listener(now, &Handshake::NONE);
                }
                Route::Upstream(link) => {
                    self.dialers.update(link, |dialer| dialer.give_up(now));
                    self.drain_dialer(now, link, &Handshake::NONE);
                }
            }
        }
        if self.peers.via(peer).is_none() {
            self.unreached.broken(now, peer);
        }
    }
}
