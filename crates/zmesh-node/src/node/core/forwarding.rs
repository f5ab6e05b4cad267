//! Messages to and from nodes that are not linked, and those that this node passes on for others.
//!
//! Who is behind whom is decided by the module `site`, and told with [`Core::set_far`]. A request that is passed
//! on is in flight here as any other: its deadline, a lost link and a full queue end it in the same way, and the
//! one who asked hears whether it may have had an effect.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Caller, Core, Delivery, Duration, Message, Output, ReplyTo, Waiting};
use crate::error::{Effect, ErrorCode};
use crate::id::{NodeId, RequestId};
use crate::keys::Role;
use crate::link::trust::Trust;
use crate::node::error::{HandlerError, InvalidMessage, RequestError};
use crate::node::event::Event;
use crate::node::forward::{
    self, FORWARD_SUBJECT, Forward, HOPS_MAX, Header, Receiver, SPREAD_SUBJECT, Spread,
};
use crate::node::peers::{Far, FarChange};
use crate::protocol::envelope::{Envelope, Format, Kind, Subject};
use crate::protocol::headers::Headers;
use crate::time::Time;
use crate::transport::Route;

/// Requests in flight that one link may have given to this node to pass on. A site that asks a slow one must leave
/// room for the others.
const BY_LINK_MAX: usize = 4_096;
/// The same for all links together.
const TOTAL_MAX: usize = 16_384;

/// The requests that this node has passed on and that are not answered, under their names there and here.
#[derive(Debug, Default)]
pub(super) struct Forwarded {
    by_link: BTreeMap<Route, BTreeMap<RequestId, RequestId>>,
    total: usize,
}

impl Forwarded {
    fn has_room(&self, route: Route) -> bool {
        let of_link = self.by_link.get(&route).map_or(0, BTreeMap::len);
        of_link < BY_LINK_MAX && self.total < TOTAL_MAX
    }

    fn begun(&mut self, to: ReplyTo, here: RequestId) {
        let former = self.by_link.entry(to.route).or_default().insert(to.request, here);
        self.total += usize::from(former.is_none());
    }

    pub(super) fn ended(&mut self, to: ReplyTo) -> Option<RequestId> {
        let of_link = self.by_link.get_mut(&to.route)?;
        let here = of_link.remove(&to.request)?;
        self.total -= 1;
        if of_link.is_empty() {
            self.by_link.remove(&to.route);
        }
        Some(here)
    }

    /// Those that came by a link that is lost: nobody waits for them.
    fn of(&self, route: Route) -> Vec<RequestId> {
        self.by_link.get(&route).into_iter().flat_map(BTreeMap::values).copied().collect()
    }

    pub(super) fn len(&self) -> usize {
        self.total
    }
}

/// Where a message goes first, and what it carries there if its node is not linked.
pub(super) struct Way {
    pub(super) peer: NodeId,
    pub(super) route: Route,
    wrapped: Option<Bytes>,
}

impl Way {
    pub(super) fn message<'a>(&'a self, message: Message<'a>) -> Message<'a> {
        match &self.wrapped {
            Some(payload) => Message { subject: FORWARD_SUBJECT, payload, system: true, ..message },
            None => message,
        }
    }
}

impl<T> Core<T> {
    /// Takes which nodes are reached through others, and through whom; none for those that are not any more.
    pub(crate) fn set_far(&mut self, changes: Vec<(NodeId, Option<Far>)>) {
        for (node, far) in changes {
            if self.is_itself(node.as_str()) {
                continue;
            }
            let via = far.as_ref().map(|far| far.via.clone());
            let event = match self.peers.set_far(&node, far) {
                FarChange::None => continue,
                FarChange::Appeared { labels } => {
                    let Some(via) = via else { continue };
                    Event::NodeReachable { node, via, labels }
                }
                FarChange::Relabeled { labels } => Event::PeerLabels { peer: node, labels },
                FarChange::Vanished => {
                    self.chooser.forget(&node);
                    Event::NodeUnreachable { node }
                }
            };
            self.event(event);
        }
    }

    /// How a message gets to the node with this name; none if there is no way.
    #[inline(always)]
    pub(super) fn way(
        &self,
        to: &str,
        message: Message<'_>,
    ) -> Result<Option<Way>, InvalidMessage> {
        if let Some((peer, route)) = self.peers.route(to) {
            return Ok(Some(Way { peer: peer.clone(), route, wrapped: None }));
        }
        self.way_through_others(to, message)
    }

    fn way_through_others(
        &self,
        to: &str,
        message: Message<'_>,
    ) -> Result<Option<Way>, InvalidMessage> {
        let Some((to, route, life)) = self.peers.way(to) else { return Ok(None) };
        if !self.leads_to(to) {
            return Ok(None);
        }
        let from = &self.settings.identity.node;
        let header = Header { hops: HOPS_MAX, life, from, to, subject: message.subject };
        let payload = header.encode(message.payload);
        let (bytes, max) = (payload.len(), self.payload_bytes_max(true));
        if bytes > max {
            return Err(InvalidMessage::TooLarge { bytes, max });
        }
        Ok(Some(Way { peer: to.clone(), route, wrapped: Some(payload) }))
    }

    /// Takes a message that came through another node: it is for this one, or is passed on.
    pub(super) fn accept_forwarded(
        &mut self,
        now: Time,
        route: Route,
        neighbour: &NodeId,
        envelope: Envelope,
        headers: Headers,
        deadline: Option<Time>,
    ) {
        let to = ReplyTo { route, request: envelope.request, system: true };
        let (kind, format) = (envelope.kind, envelope.format);
        let Ok(forward) = Forward::decode(envelope.payload) else {
            let code = ErrorCode::InvalidPayload;
            return self.not_forwarded(
                now,
                to,
                None,
                code,
                "malformed, see docs/internals/sites.md",
            );
        };
        if !self.may_speak_for(neighbour, &forward.from) {
            let message = format!("{neighbour} may not speak for {}", forward.from);
            return self.not_forwarded(now, to, Some(&forward), ErrorCode::Refused, &message);
        }
        if !self.is_itself(forward.to.as_str()) {
            let message = Message::of_system(FORWARD_SUBJECT, &[]);
            let message = Message { format, headers: &headers, ..message };
            if let Err((code, message)) = self.pass_on(now, to, kind, message, &forward, deadline) {
                self.not_forwarded(now, to, Some(&forward), code, &message);
            }
            return;
        }
        if forward.life != self.settings.identity.incarnation {
            let message = "meant for an earlier process of this name";
            let code = ErrorCode::ProtocolNotReady;
            return self.not_forwarded(now, to, Some(&forward), code, message);
        }
        let (bytes, max) =
            (forward.payload.len(), self.payload_bytes_max(forward.subject.is_system()));
        if bytes > max {
            let message = format!("payload of {bytes} bytes is over the limit of {max}");
            let code = ErrorCode::PayloadTooLarge;
            return self.not_forwarded(now, to, Some(&forward), code, &message);
        }
        self.outputs.push_back(Output::Deliver(Delivery {
            peer: forward.from,
            role: self.role_of_far(),
            route,
            request: to.request,
            subject: forward.subject,
            format,
            payload: forward.payload,
            headers,
            deadline,
        }));
    }

    fn pass_on(
        &mut self,
        now: Time,
        to: ReplyTo,
        kind: Kind,
        message: Message<'_>,
        forward: &Forward,
        deadline: Option<Time>,
    ) -> Result<(), (ErrorCode, String)> {
        let name = &forward.to;
        let no_way = |why: &str| Err((ErrorCode::NodeNotFound, format!("{name} {why}")));
        let way = self.peers.way(name.as_str()).filter(|_| self.leads_to(name));
        let Some((peer, route, life)) = way else {
            return no_way("is not reachable from here");
        };
        let peer = peer.clone();
        if route == to.route || forward.hops == 0 {
            return no_way("is not reachable: the message would go round in a circle");
        }
        if life != forward.life {
            return no_way("has started anew");
        }
        let payload =
            Header { hops: forward.hops - 1, ..forward.header() }.encode(&forward.payload);
        let message = Message { payload: &payload, ..message };
        if !self.has_room(route, message) {
            return Err((ErrorCode::Busy, format!("too many messages wait for {name}")));
        }
        if kind == Kind::Tick {
            self.enqueue(now, route, kind, RequestId::NONE, None, message);
            return Ok(());
        }
        if !self.forwarded.has_room(to.route) {
            let message = format!("too many requests wait for nodes such as {name}");
            return Err((ErrorCode::Busy, message));
        }
        let timeout = deadline.map_or(FORWARD_TIMEOUT, |deadline| deadline.saturating_since(now));
        let waiting = Waiting { caller: Caller::There(to), peer, timeout };
        match self.enqueue_request(now, route, message, waiting) {
            Ok(here) => {
                self.forwarded.begun(to, here);
                Ok(())
            }
            Err((_, error)) => Err((ErrorCode::Busy, error.to_string())),
        }
    }

    /// Sends a tick of the system to several nodes, whose payloads differ at the beginning only. Those that are reached
    /// through the same neighbour share one message. Returns for whom there is no room.
    pub(crate) fn spread(
        &mut self,
        now: Time,
        subject: &Subject,
        heads: Vec<(NodeId, Bytes)>,
        tail: &Bytes,
        headers: &Headers,
    ) -> BTreeSet<NodeId> {
        let receiver = |(node, head): (NodeId, Bytes)| {
            let (_, _, life) = self.peers.way(node.as_str())?;
            Some(Receiver { node, life, head })
        };
        let to = heads.into_iter().filter_map(receiver).collect();
        let from = self.settings.identity.node.clone();
        let (subject, tail) = (subject.clone(), tail.clone());
        let spread = Spread { hops: HOPS_MAX, from, subject, to, tail };
        let full = self.send_spread(now, None, spread, headers);
        self.counters.ticks_refused_full += full.len() as u64;
        full
    }

    fn send_spread(
        &mut self,
        now: Time,
        came_by: Option<Route>,
        spread: Spread,
        headers: &Headers,
    ) -> BTreeSet<NodeId> {
        let Spread { hops, from, subject, to, tail } = spread;
        let mut by_route: BTreeMap<Route, Vec<Receiver>> = BTreeMap::new();
        for receiver in to {
            match self.peers.way(receiver.node.as_str()) {
                Some((_, route, life))
                    if Some(route) != came_by
                        && life == receiver.life
                        && self.leads_to(&receiver.node) =>
                {
                    by_route.entry(route).or_default().push(receiver);
                }
                Some(_) | None => self.counters.reject("not_forwarded"),
            }
        }
        let mut full = BTreeSet::new();
        for (route, to) in by_route {
            let (from, subject, tail) = (from.clone(), subject.clone(), tail.clone());
            let part = Spread { hops, from, subject, to, tail };
            let (subject, payload) = match &part.to[..] {
                [only] if came_by.is_none() && self.peers.route(only.node.as_str()).is_some() => {
                    (part.subject.as_str(), part.payload(only))
                }
                [only] => {
                    let (life, to, subject) = (only.life, &only.node, part.subject.as_str());
                    let header = Header { hops, life, from: &part.from, to, subject };
                    (FORWARD_SUBJECT, header.encode(&part.payload(only)))
                }
                _ => (SPREAD_SUBJECT, part.encode()),
            };
            let message = Message { headers, ..Message::of_system(subject, &payload) };
            if self.check(message).is_err() || !self.has_room(route, message) {
                full.extend(part.to.iter().map(|receiver| receiver.node.clone()));
                continue;
            }
            self.enqueue(now, route, Kind::Tick, RequestId::NONE, None, message);
        }
        full
    }

    /// Takes a tick that is for several nodes, perhaps for this one too.
    pub(super) fn accept_spread(
        &mut self,
        now: Time,
        route: Route,
        neighbour: &NodeId,
        payload: Bytes,
        headers: &Headers,
    ) {
        let spread = Spread::decode(payload).ok();
        let spread = spread.filter(|spread| self.may_speak_for(neighbour, &spread.from));
        let Some(mut spread) = spread else { return self.counters.reject("not_forwarded") };
        let own = self.settings.identity.node.clone();
        let (here, there): (Vec<_>, Vec<_>) = spread.to.drain(..).partition(|to| to.node == own);
        for receiver in here {
            if receiver.life != self.settings.identity.incarnation {
                self.counters.reject("not_forwarded");
                continue;
            }
            self.outputs.push_back(Output::Deliver(Delivery {
                peer: spread.from.clone(),
                role: self.role_of_far(),
                route,
                request: RequestId::NONE,
                subject: spread.subject.clone(),
                format: Format::Raw,
                payload: spread.payload(&receiver),
                headers: headers.clone(),
                deadline: None,
            }));
        }
        if there.is_empty() {
            return;
        }
        let Some(hops) = spread.hops.checked_sub(1) else {
            return self.counters.reject("not_forwarded");
        };
        let spread = Spread { hops, to: there, ..spread };
        let full = self.send_spread(now, Some(route), spread, headers);
        if !full.is_empty() {
            self.counters.reject("not_forwarded");
        }
    }

    /// Refuses a message that came through another node. Unless it was for this one, the error says who refuses:
    /// whoever asked does not know who is on the way.
    fn not_forwarded(
        &mut self,
        now: Time,
        to: ReplyTo,
        forward: Option<&Forward>,
        code: ErrorCode,
        message: &str,
    ) {
        self.counters.reject("not_forwarded");
        if to.request == RequestId::NONE {
            return;
        }
        let on_the_way = forward.is_some_and(|forward| !self.is_itself(forward.to.as_str()));
        match on_the_way {
            true => {
                let message = forward::refusal(&self.settings.identity.node, message);
                self.reply_error(now, to.route, to.request, code, &message);
            }
            false => self.reply_error(now, to.route, to.request, code, message),
        }
    }

    /// What the one who asked is told when a request that was passed on has failed.
    pub(super) fn hand_back(&self, error: RequestError) -> HandlerError {
        let own = &self.settings.identity.node;
        if let RequestError::Handler { peer, code, message } = &error {
            return HandlerError::new(*code, forward::refusal(peer, message));
        }
        let code = match (error.effect(), error.code().effect()) {
            // Its code alone would say that nothing has happened.
            (Effect::Unknown, Effect::None) => ErrorCode::PeerLost,
            _ => error.code(),
        };
        HandlerError::new(code, forward::refusal(own, &error.to_string()))
    }

    /// The link to `route` has ended: what came by it is taken back where it went.
    pub(super) fn take_back(&mut self, now: Time, route: Route) {
        for request in self.forwarded.of(route) {
            self.cancel(now, request);
        }
    }

    /// Takes a request back that this node has passed on; returns whether it was one.
    pub(super) fn takes_back(&mut self, now: Time, route: Route, request: &[u8]) -> bool {
        let Ok(id) = <[u8; 8]>::try_from(request) else { return false };
        let to = ReplyTo { route, request: RequestId(u64::from_le_bytes(id)), system: true };
        let here = self.forwarded.ended(to);
        if let Some(here) = here {
            self.cancel(now, here);
        }
        here.is_some()
    }

    /// Whether a linked node may hand on messages of another one, and those for it.
    pub(crate) fn may_speak_for(&self, neighbour: &NodeId, from: &NodeId) -> bool {
        neighbour == from || self.settings.trust.may_speak_for(neighbour, from)
    }

    /// Whether the node through which this one is reached may lead to it. The allow-list may have changed.
    fn leads_to(&self, node: &NodeId) -> bool {
        self.peers.route(node.as_str()).is_some()
            || self.peers.via(node).is_some_and(|via| self.may_speak_for(via, node))
    }

    /// What a node may do that has no link to this one. Its key was only seen by others.
    fn role_of_far(&self) -> Role {
        match &self.settings.trust {
            Trust::Open { .. } | Trust::Told => Role::Peer,
            Trust::Listed(_) => Role::Client,
        }
    }
}

/// How long a request without a deadline may take.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(60);
