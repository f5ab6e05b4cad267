//! Delivers and relays the messages that other nodes send without a [tunnel](super::tunnels).
//!
//! This node never starts such a message. A node of 0.4.0 does if the destination has so many labels
//! that its route cannot announce tunnels. So may another program that speaks the wire protocol.
//!
//! A relay tracks a forwarded request like one of its own: the request fails on its deadline, a lost
//! link or a full queue, and the caller learns whether it may have had an effect.

pub(crate) mod wire;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::error::ErrorCode;
use zmesh_base::{Effect, NodeId, RequestId, Time};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::payload::Format;
use zmesh_transport::transport::Route;

pub(crate) use self::wire::{FORWARD_SUBJECT, RELAYED_SUBJECT, SPREAD_SUBJECT};
use self::wire::{Forward, Header, Spread, SpreadTarget};
use super::refusal::refusal;
use crate::core::{Core, Output};
use crate::error::{HandlerError, RequestError};
use crate::message::in_flight::{OpenRequest, RequestOrigin};
use crate::message::{Inbound, Message, ReplyTo};
use crate::peers::has_tunnels;
use crate::wire::envelope::{Envelope, Kind};

impl<T> Core<T> {
    /// Handles a forwarded message: delivers it locally or forwards it further.
    pub(crate) fn accept_forwarded(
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
        // The rights follow from the identity that the relay has vouched for, or else from the name.
        let named = if is_on_behalf { None } else { Some(&forward.from) };
        let sender = self.sender(route, named, &mut headers);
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

    /// Passes a message on to the next hop, or returns the error for its sender.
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
        if relayed.is_none() {
            for (link, node) in [(to.route, &forward.from), (route, name)] {
                if !self.vouches_for(link, node) {
                    let message =
                        format!("{node} must use the name of its identity to reach other sites");
                    return Err((ErrorCode::Refused, message));
                }
            }
        }
        if incarnation != forward.incarnation {
            return no_route("has restarted");
        }
        let payload =
            Header { hops: forward.hops - 1, ..forward.header() }.encode(&forward.payload);
        let message = match &relayed {
            Some(headers) => Message { headers, ..message.wrapped(RELAYED_SUBJECT, &payload) },
            None => Message { head: &payload, ..message },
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
        let (_, _load) = self.peers.for_request(peer.as_str());
        let request = OpenRequest { caller: RequestOrigin::Remote(to), peer, timeout, _load };
        let started = self.requests.start(now, route, request);
        let busy = |peer| (ErrorCode::Busy, RequestError::Full { peer }.to_string());
        let request = started.map_err(|full| busy(full.peer))?;
        self.links.push_request(now, route, request, Some(timeout), message);
        Ok(())
    }

    /// Passes a tick on to its receivers. Those behind the same neighbour share one message.
    fn relay_spread(&mut self, now: Time, inbound: Route, mut spread: Spread, headers: &Headers) {
        let mut by_route: BTreeMap<Route, Vec<SpreadTarget>> = BTreeMap::new();
        for receiver in std::mem::take(&mut spread.to) {
            match self.peers.first_hop(receiver.node.as_str()) {
                Some((_, route, incarnation))
                    if route != inbound
                        && incarnation == receiver.incarnation
                        && self.leads_to(&receiver.node)
                        && self.vouches_for(inbound, &spread.from)
                        && self.vouches_for(route, &receiver.node) =>
                {
                    by_route.entry(route).or_default().push(receiver);
                }
                Some(_) | None => self.counters.reject("not_forwarded"),
            }
        }
        for (route, receivers) in by_route {
            spread.to = receivers;
            let (subject, payload) = match &spread.to[..] {
                [only] => {
                    let header = Header {
                        hops: spread.hops,
                        incarnation: only.incarnation,
                        from: &spread.from,
                        to: &only.node,
                        subject: spread.subject.as_str(),
                    };
                    (FORWARD_SUBJECT, header.encode(&spread.payload(only)))
                }
                _ => (SPREAD_SUBJECT, spread.encode()),
            };
            let message = Message { headers, ..Message::of_system(subject, &payload) };
            if self.check(message).is_ok() && self.links.has_capacity(route, message) {
                self.links.push_tick(now, route, message);
            } else {
                self.counters.reject("not_forwarded");
            }
        }
    }

    /// Handles a tick for several nodes, possibly including this one.
    pub(crate) fn accept_spread(
        &mut self,
        now: Time,
        route: Route,
        neighbour: &NodeId,
        payload: Bytes,
        headers: &Headers,
    ) {
        let mut spread = match Spread::decode(payload) {
            Ok(spread) if self.may_speak_for(neighbour, &spread.from) => spread,
            Ok(_) | Err(_) => return self.counters.reject("not_forwarded"),
        };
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
        // Only a single message can say on whose behalf it is relayed.
        let is_relayed = |receiver: &SpreadTarget| {
            self.relayed_headers(route, &spread.from, &receiver.node, headers).is_some()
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
        self.relay_spread(now, route, Spread { hops, to: there, ..spread }, headers);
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
    pub(crate) fn forwarding_error(&self, error: RequestError) -> HandlerError {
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
    pub(crate) fn cancel_forwarded_from(&mut self, now: Time, route: Route) {
        for request in self.requests.forwarded_from(route) {
            self.cancel(now, request);
        }
    }

    /// Cancels a request if this node forwarded it; returns whether it did.
    pub(crate) fn cancel_forwarded(&mut self, now: Time, route: Route, request: &[u8]) -> bool {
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
            && self.peers.labels_ref(to).is_some_and(has_tunnels);
        if !is_near {
            return None;
        }
        let mut headers = headers.clone();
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
