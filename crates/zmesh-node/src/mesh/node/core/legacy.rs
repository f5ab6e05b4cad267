//! Forwarding for routes on which a node of an earlier release, without tunnels, is an end or a relay.
//!
//! A relay tracks a forwarded request like one of its own: the request fails on its deadline, a lost
//! link or a full queue, and the caller learns whether it may have had an effect.

pub(super) mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::limit::HOPS;

pub(super) use self::wire::{FORWARD_SUBJECT, RELAYED_SUBJECT, SPREAD_SUBJECT};
use self::wire::{Forward, Header, Spread, SpreadTarget};
use super::message::FirstHop;
use super::refusal::refusal;
use super::state::requests::{OpenRequest, RequestOrigin};
use super::{Core, Inbound, Message, Output, ReplyTo};
use crate::error::{Effect, ErrorCode};
use crate::id::{NodeId, RequestId};
use crate::node::error::{HandlerError, InvalidMessage, RequestError};
use crate::node::peers::follows_relays;
use crate::protocol::envelope::{Envelope, Format, Kind, Subject};
use crate::protocol::headers::Headers;
use crate::time::Time;
use crate::transport::Route;

impl<T> Core<T> {
    pub(super) fn legacy_first_hop(
        &self,
        to: &str,
        message: Message<'_>,
    ) -> Result<Option<FirstHop>, InvalidMessage> {
        let Some((to, route, incarnation)) = self.peers.first_hop(to) else { return Ok(None) };
        if !self.leads_to(to) {
            return Ok(None);
        }
        let from = &self.settings.identity.node;
        let header = Header { hops: HOPS, incarnation, from, to, subject: message.subject };
        let payload = header.encode(message.payload);
        let bytes = payload.len();
        let max = self.payload_bytes_max(true);
        if bytes > max {
            return Err(InvalidMessage::TooLarge { bytes, max });
        }
        Ok(Some(FirstHop { peer: to.clone(), route, wrapped: Some((FORWARD_SUBJECT, payload)) }))
    }

    /// Handles a forwarded message: delivers it locally or forwards it further.
    pub(super) fn accept_forwarded(
        &mut self,
        now: Time,
        route: Route,
        neighbour: &NodeId,
        envelope: Envelope,
        mut headers: Headers,
        deadline: Option<Time>,
    ) {
        let to = ReplyTo { route, request: envelope.request, system: true, is_paced: false };
        let kind = envelope.kind;
        let format = envelope.format;
        let is_on_behalf = envelope.subject.as_str() == RELAYED_SUBJECT;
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
            if let Err((code, message)) = self.relay(now, to, kind, message, &forward, deadline) {
                self.not_forwarded(now, to, Some(&forward), code, &message);
            }
            return;
        }
        if forward.incarnation != self.settings.identity.incarnation {
            let message = "addressed to an earlier incarnation of this node";
            let code = ErrorCode::ProtocolNotReady;
            return self.not_forwarded(now, to, Some(&forward), code, message);
        }
        let bytes = forward.payload.len();
        let max = self.payload_bytes_max(forward.subject.is_system());
        if bytes > max {
            let message = format!("payload of {bytes} bytes is over the limit of {max}");
            let code = ErrorCode::PayloadTooLarge;
            return self.not_forwarded(now, to, Some(&forward), code, &message);
        }
        let sender =
            self.sender(route, Some(&forward.from).filter(|_| !is_on_behalf), &mut headers);
        self.outputs.push(Output::Deliver(Inbound {
            peer: forward.from,
            sender,
            route,
            request: to.request,
            subject: forward.subject,
            format,
            payload: forward.payload,
            headers,
            deadline,
        }));
    }

    fn relay(
        &mut self,
        now: Time,
        to: ReplyTo,
        kind: Kind,
        message: Message<'_>,
        forward: &Forward,
        deadline: Option<Time>,
    ) -> Result<(), (ErrorCode, String)> {
        let name = &forward.to;
        let no_route = |why: &str| Err((ErrorCode::NodeNotFound, format!("{name} {why}")));
        let first_hop = self.peers.first_hop(name.as_str()).filter(|_| self.leads_to(name));
        let Some((peer, route, incarnation)) = first_hop else {
            return no_route("is not reachable from here");
        };
        let peer = peer.clone();
        if route == to.route || forward.hops == 0 {
            return no_route("is not reachable: routing loop");
        }
        let relayed = self.relayed_headers(to.route, &forward.from, name, message.headers);
        let ends = [(to.route, &forward.from), (route, name)];
        let mut ends = ends.iter().filter(|_| relayed.is_none());
        if let Some((_, node)) = ends.find(|(route, node)| !self.vouches_for(*route, node)) {
            let message = format!("{node} must use the name of its identity to reach other sites");
            return Err((ErrorCode::Refused, message));
        }
        if incarnation != forward.incarnation {
            return no_route("has restarted");
        }
        let payload =
            Header { hops: forward.hops - 1, ..forward.header() }.encode(&forward.payload);
        let message = match &relayed {
            Some(headers) => Message { headers, ..message.wrapped(RELAYED_SUBJECT, &payload) },
            None => Message { payload: &payload, ..message },
        };
        if !self.links.has_capacity(route, message) {
            return Err((ErrorCode::Busy, format!("the send queue for {name} is full")));
        }
        if kind == Kind::Tick {
            self.links.push_tick(now, route, message);
            return Ok(());
        }
        if !self.requests.may_forward_from(to.route) {
            let message = format!("too many forwarded requests in flight to forward one to {name}");
            return Err((ErrorCode::Busy, message));
        }
        let timeout = deadline.map_or(FORWARD_TIMEOUT, |deadline| deadline.saturating_since(now));
        let request = OpenRequest { caller: RequestOrigin::Remote(to), peer, timeout };
        let started = self.requests.start(now, route, request, &mut self.peers);
        let busy = |peer| (ErrorCode::Busy, RequestError::Full { peer }.to_string());
        let request = started.map_err(|full| busy(full.peer))?;
        self.links.push_request(now, route, request, timeout, message);
        Ok(())
    }

    /// Sends a system tick to several nodes. Each payload is a per-node head followed by the shared
    /// `tail`. Nodes behind the same neighbour share one message. Returns the nodes whose queue is
    /// full.
    pub(super) fn spread_legacy(
        &mut self,
        now: Time,
        subject: &Subject,
        heads: Vec<(NodeId, Bytes)>,
        tail: &Bytes,
        headers: &Headers,
    ) -> BTreeSet<NodeId> {
        let receiver = |(node, head): (NodeId, Bytes)| {
            let (_, _, incarnation) = self.peers.first_hop(node.as_str())?;
            Some(SpreadTarget { node, incarnation, head })
        };
        let to = heads.into_iter().filter_map(receiver).collect();
        let from = self.settings.identity.node.clone();
        let subject = subject.clone();
        let tail = tail.clone();
        let spread = Spread { hops: HOPS, from, subject, to, tail };
        self.send_spread(now, None, spread, headers)
    }

    fn send_spread(
        &mut self,
        now: Time,
        inbound: Option<Route>,
        spread: Spread,
        headers: &Headers,
    ) -> BTreeSet<NodeId> {
        let Spread { hops, from, subject, to, tail } = spread;
        let mut by_route: BTreeMap<Route, Vec<SpreadTarget>> = BTreeMap::new();
        for receiver in to {
            match self.peers.first_hop(receiver.node.as_str()) {
                Some((_, route, incarnation))
                    if Some(route) != inbound
                        && incarnation == receiver.incarnation
                        && self.leads_to(&receiver.node)
                        && inbound.is_none_or(|inbound| {
                            self.vouches_for(inbound, &from)
                                && self.vouches_for(route, &receiver.node)
                        }) =>
                {
                    by_route.entry(route).or_default().push(receiver);
                }
                Some(_) | None => self.counters.reject("not_forwarded"),
            }
        }
        let mut full = BTreeSet::new();
        for (route, to) in by_route {
            let from = from.clone();
            let subject = subject.clone();
            let tail = tail.clone();
            let part = Spread { hops, from, subject, to, tail };
            let (subject, payload) = match &part.to[..] {
                [only] => {
                    let incarnation = only.incarnation;
                    let to = &only.node;
                    let subject = part.subject.as_str();
                    let header = Header { hops, incarnation, from: &part.from, to, subject };
                    (FORWARD_SUBJECT, header.encode(&part.payload(only)))
                }
                _ => (SPREAD_SUBJECT, part.encode()),
            };
            let message = Message { headers, ..Message::of_system(subject, &payload) };
            if self.check(message).is_err() || !self.links.has_capacity(route, message) {
                full.extend(part.to.iter().map(|receiver| receiver.node.clone()));
                continue;
            }
            self.links.push_tick(now, route, message);
        }
        full
    }

    /// Handles a tick for several nodes, possibly including this one.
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
            if receiver.incarnation != self.settings.identity.incarnation {
                self.counters.reject("not_forwarded");
                continue;
            }
            let mut headers = headers.clone();
            let sender = self.sender(route, Some(&spread.from), &mut headers);
            self.outputs.push(Output::Deliver(Inbound {
                peer: spread.from.clone(),
                sender,
                route,
                request: RequestId::NONE,
                subject: spread.subject.clone(),
                format: Format::Raw,
                payload: spread.payload(&receiver),
                headers,
                deadline: None,
            }));
        }
        if there.is_empty() {
            return;
        }
        let Some(hops) = spread.hops.checked_sub(1) else {
            return self.counters.reject("not_forwarded");
        };
        let is_relayed = |it: &SpreadTarget| {
            self.relayed_headers(route, &spread.from, &it.node, headers).is_some()
        };
        let (relayed, there): (Vec<_>, Vec<_>) = there.into_iter().partition(is_relayed);
        for receiver in relayed {
            let from = spread.from.clone();
            let subject = spread.subject.clone();
            let payload = spread.payload(&receiver);
            let SpreadTarget { node: to, incarnation, .. } = receiver;
            let forward = Forward { hops: spread.hops, incarnation, from, to, subject, payload };
            let to = ReplyTo { route, request: RequestId::NONE, system: true, is_paced: false };
            let message = Message { headers, ..Message::of_system(FORWARD_SUBJECT, &[]) };
            if self.relay(now, to, Kind::Tick, message, &forward, None).is_err() {
                self.counters.reject("not_forwarded");
            }
        }
        let spread = Spread { hops, to: there, ..spread };
        let full = self.send_spread(now, Some(route), spread, headers);
        if !full.is_empty() {
            self.counters.reject("not_forwarded");
        }
    }

    /// Refuses a forwarded message. Unless this node was its destination, the error names this
    /// node, since the caller does not know the relays.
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
        let is_relay = forward.is_some_and(|forward| !self.is_itself(forward.to.as_str()));
        if is_relay {
            let message = refusal(&self.settings.identity.node, message);
            self.reply_error(now, to.route, to.request, code, &message);
        } else {
            self.reply_error(now, to.route, to.request, code, message)
        }
    }

    /// Converts the failure of a forwarded request to the error for its caller.
    pub(super) fn forwarding_error(&self, error: RequestError) -> HandlerError {
        let own = &self.settings.identity.node;
        if let RequestError::Handler { peer, code, message } = &error {
            return HandlerError::new(*code, refusal(peer, message));
        }
        let code = match (error.effect(), error.code().effect()) {
            // The error's own code would wrongly imply that the request had no effect.
            (Effect::Unknown, Effect::None) => ErrorCode::PeerLost,
            _ => error.code(),
        };
        HandlerError::new(code, refusal(own, &error.to_string()))
    }

    /// Cancels the forwarded requests that arrived on a lost link.
    pub(super) fn cancel_forwarded_from(&mut self, now: Time, route: Route) {
        for request in self.requests.forwarded_from(route) {
            self.cancel(now, request);
        }
    }

    /// Cancels a request if this node forwarded it; returns whether it did.
    pub(super) fn cancel_forwarded(&mut self, now: Time, route: Route, request: &[u8]) -> bool {
        let Ok(id) = <[u8; 8]>::try_from(request) else { return false };
        let here = self.requests.forwarded_as(route, RequestId(u64::from_le_bytes(id)));
        if let Some(here) = here {
            self.cancel(now, here);
        }
        here.is_some()
    }

    /// The headers with which a message from `inbound` is relayed on behalf of its sender. `None`
    /// if it is forwarded under its sender's name.
    fn relayed_headers(
        &self,
        inbound: Route,
        from: &NodeId,
        to: &NodeId,
        headers: &Headers,
    ) -> Option<Headers> {
        if self.authority.is_open() {
            return None;
        }
        let (_, outbound) = self.peers.route(to.as_str())?;
        let is_near = self.links.peer(inbound) == Some(from)
            && !self.is_outside(inbound)
            && !self.is_outside(outbound)
            && self.peers.labels_ref(to).is_some_and(follows_relays);
        let mut headers = is_near.then(|| headers.clone())?;
        let sender = self.sender(inbound, None, &mut headers);
        match sender.identities() {
            Some(behalf) => behalf.add_to(&headers).ok(),
            None => Some(headers),
        }
    }

    /// Whether `node` is linked directly, or the current allow-list still permits its relay to
    /// forward for it.
    fn leads_to(&self, node: &NodeId) -> bool {
        self.peers.direct(node.as_str()).is_some()
            || self.peers.via(node).is_some_and(|via| self.may_speak_for(via, node))
    }
}

/// The timeout of a forwarded request that has no deadline.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(60);
