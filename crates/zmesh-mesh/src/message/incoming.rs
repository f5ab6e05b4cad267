//! Checks incoming messages, and passes them to the handlers, their callers or the link protocol.

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::error::ErrorCode;
use zmesh_base::{Incarnation, Time};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::subject::SUBJECT_BYTES_MAX;
use zmesh_transport::keys::{PublicKey, Role};
use zmesh_transport::transport::Route;

use super::flow_control::window::TickAnswer;
use super::in_flight::OpenRequest;
use super::{
    CALL_SUBJECT, CANCEL_SUBJECT, CHECK_SUBJECT, FLOW_CONTROL_PREFIX, Inbound, Reply,
    TUNNEL_SUBJECT,
};
use crate::core::{Core, Output};
use crate::error::RequestError;
use crate::link::assembly::Added;
use crate::link::{dialer, listener};
use crate::relay::refusal::refused_by;
use crate::relay::routes::SITE_PREFIX;
use crate::relay::tunnels::tunnel_of;
use crate::relay::without_tunnel::{FORWARD_SUBJECT, RELAYED_SUBJECT, SPREAD_SUBJECT};
use crate::rights::authorization::drop_system_labels;
use crate::wire::envelope::{Envelope, EnvelopeError, HEADER_BYTES, Kind, Limits};
use crate::wire::frame::Envelopes;
use crate::wire::handshake::{Handshake, Refusal, RefuseReason};
use crate::wire::part::Part;
use crate::wire::system::{self, GossipDigest, KnownPeers, Ping, System};

/// Where the frame that is being read came from.
struct FrameOrigin {
    route: Route,
    key: Option<PublicKey>,
    /// Its sender, once that is known to have joined, so that a frame costs only one look-up.
    joined: Option<Incarnation>,
}

impl<T> Core<T> {
    pub(crate) fn received(
        &mut self,
        now: Time,
        route: Route,
        sender: Option<PublicKey>,
        frame: Bytes,
    ) {
        if !self.authority.may_arrive(route, sender.as_ref()) {
            if let Some(token) = sender.filter(|key| self.is_applicant(route, key)) {
                return self.accept_application(now, route, token, &frame);
            }
            self.counters.reject("foreign_key");
            return self.drop_log.note(
                now,
                route,
                &"the sender's key is not allowed on this route",
            );
        }
        let frame = match Part::decode(&frame) {
            None => frame,
            Some(part) => match self.accept_part(now, route, &part) {
                None => return,
                Some(whole) => whole,
            },
        };
        let limits = Limits { payload_bytes_max: self.payload_bytes_max(true) };
        let mut origin = FrameOrigin { route, key: sender, joined: None };
        let mut envelopes = Envelopes::new(frame);
        while let Some(bytes) = envelopes.next() {
            if let Err(error) = self.accept_envelope(now, &mut origin, bytes, &limits) {
                envelopes.stop();
                self.counters.reject(error.reason());
                self.drop_log.note(now, route, &error);
            }
        }
    }

    /// Handles the messages of one envelope.
    fn accept_envelope(
        &mut self,
        now: Time,
        origin: &mut FrameOrigin,
        bytes: Bytes,
        limits: &Limits,
    ) -> Result<(), EnvelopeError> {
        let (mut message, mut headers, mut followers) =
            Envelope::decode_batch(bytes, limits, &self.last_headers)?;
        if !headers.is_empty() {
            self.last_headers.clone_from(&headers);
        }
        if followers.is_some() {
            self.links.batch_received(origin.route);
        }
        let lateness = self.links.envelope_received(now, origin.route, message.sent_ms);
        loop {
            self.accept(now, origin, message, headers, lateness);
            let Some(next) = followers.as_mut().and_then(Iterator::next) else { return Ok(()) };
            (message, headers) = next?;
        }
    }

    /// Handles one part of a large envelope, and returns the envelope once it is complete. Each
    /// part counts as activity of the peer.
    fn accept_part(&mut self, now: Time, route: Route, part: &Part) -> Option<Bytes> {
        if self.joined_as(route).is_none() {
            self.counters.reject("not_joined");
            return None;
        }
        let payload_max = self.payload_bytes_max(true);
        let bytes_max = payload_max + HEADER_BYTES + SUBJECT_BYTES_MAX;
        match self.links.add_part(now, route, part, bytes_max)? {
            Added::Whole(envelope) => return Some(envelope),
            Added::More if self.links.is_heartbeat_due(now, route) => self.arriving(now, route),
            Added::More => self.alive(now, route),
            Added::Misplaced => self.counters.reject("part"),
            Added::Refused(begin) => {
                let (code, reason, message) = if part.total > bytes_max {
                    (
                        ErrorCode::PayloadTooLarge,
                        "payload_too_large",
                        format!("{} bytes are over the limit of {payload_max}", part.total),
                    )
                } else {
                    (
                        ErrorCode::Busy,
                        "too_many_large",
                        "too many large messages are arriving".to_owned(),
                    )
                };
                self.counters.reject(reason);
                if let Some(request) = Envelope::partial_request_id(&begin) {
                    self.reply_error(now, route, request, code, &message);
                }
            }
        }
        None
    }

    fn accept(
        &mut self,
        now: Time,
        origin: &mut FrameOrigin,
        envelope: Envelope,
        headers: Headers,
        lateness: Duration,
    ) {
        if !self.links.message_received(origin.route, &envelope, &mut self.counters) {
            let message = "later ticks have overtaken this one";
            return self.refuse_request(now, origin.route, &envelope, ErrorCode::Busy, message);
        }
        match envelope.kind {
            Kind::Request | Kind::Tick => {
                self.accept_message(now, origin, envelope, headers, lateness);
            }
            Kind::Reply | Kind::Error => self.accept_reply(now, origin, envelope),
            _ if tunnel_of(origin.route).is_some() => {
                self.accept_tick_report(origin.route, &envelope)
            }
            Kind::Goodbye
            | Kind::Hello
            | Kind::HelloAgain
            | Kind::Labels
            | Kind::Peers
            | Kind::Ping
            | Kind::Pong
            | Kind::Refuse
            | Kind::Welcome => {
                // The message may end the link, so the next one looks its sender up again.
                origin.joined = None;
                self.accept_system(now, origin.route, origin.key, &envelope);
            }
        }
    }

    /// Handles a message of the link protocol.
    fn accept_system(
        &mut self,
        now: Time,
        route: Route,
        sender: Option<PublicKey>,
        envelope: &Envelope,
    ) {
        let Some(message) = self.decode_system(now, route, envelope) else { return };
        // A dialed link names no sender: its key is in the address.
        let key = sender.or_else(|| self.key(route));
        match message {
            System::Hello(handshake) | System::Welcome(handshake) => {
                self.accept_handshake(now, route, key, handshake);
            }
            System::Ping(ping) | System::Pong(ping) => {
                if self.joined_as(route).is_some() {
                    self.links.record_tick_report(route, ping.ticks, &mut self.counters);
                }
                self.pass_to_link(now, route, message, None);
            }
            System::Labels(mut update) => {
                if !self.is_trusted(key) {
                    drop_system_labels(&mut update.labels);
                }
                self.pass_to_link(now, route, System::Labels(update), None);
            }
            System::Peers(known) => self.accept_gossip(now, route, key, known, &envelope.payload),
            System::Refuse(refusal) => self.accept_refusal(now, route, refusal),
            System::Goodbye | System::HelloAgain => self.pass_to_link(now, route, message, None),
        }
    }

    /// The system message in an envelope; `None` if it is malformed, or not valid on this route.
    fn decode_system(&mut self, now: Time, route: Route, envelope: &Envelope) -> Option<System> {
        let message = match System::decode(envelope.kind, &envelope.payload) {
            Ok(message) => message,
            Err(error) => {
                self.counters.reject("system_payload");
                self.drop_log.note(now, route, &error);
                // Without an answer, the dialer would repeat the same handshake forever.
                if envelope.kind == Kind::Hello {
                    let refusal = Refusal { reason: RefuseReason::Malformed };
                    self.send_system(now, route, &System::Refuse(refusal));
                }
                return None;
            }
        };
        if !self.is_valid_from(route, &message, envelope) {
            self.counters.reject("system_not_allowed");
            return None;
        }
        Some(message)
    }

    /// Handles gossip. Its `payload` may hold a digest or further lists besides the `known` peers.
    fn accept_gossip(
        &mut self,
        now: Time,
        route: Route,
        key: Option<PublicKey>,
        mut known: KnownPeers,
        payload: &Bytes,
    ) {
        if let Some(digest) = GossipDigest::of(payload) {
            return self.digest_received(now, route, digest);
        }
        // Any peer may ask for addresses, but this node dials only those that a trusted key names.
        if !self.is_trusted(key) {
            return;
        }
        self.isolation.awaits_list = false;
        self.authority.add_discoverable(&mut known, payload, &self.discovery);
        self.expect_dialers(now, &system::dialing_subscribers(payload));
        self.pass_to_link(now, route, System::Peers(known), None);
    }

    /// Passes a system message to the state machine of its link, and performs what that decides.
    pub(crate) fn pass_to_link(
        &mut self,
        now: Time,
        route: Route,
        message: System,
        cause: Option<&Handshake>,
    ) {
        match route {
            Route::Upstream(link) => {
                self.dialers.handle(now, link, dialer::Input::System(message));
                self.drain_dialer(now, link, cause);
            }
            Route::Downstream(id) => {
                self.listener.handle(now, listener::Input::System { route: id, message });
                self.drain_listener(now, cause);
                // A key is remembered only while its peer has joined.
                if self.joined_as(route).is_none() {
                    self.authority.forget_key(id);
                }
            }
        }
    }

    /// The incarnation that has joined on this route.
    pub(crate) fn joined_as(&self, route: Route) -> Option<Incarnation> {
        self.links.joined_as(route)
    }

    /// Whether this system message is valid on this route and from this incarnation.
    fn is_valid_from(&self, route: Route, message: &System, envelope: &Envelope) -> bool {
        let from_client = matches!(route, Route::Downstream(_));
        let joined = self.joined_as(route);
        match message {
            System::Hello(handshake) => from_client && handshake.incarnation == envelope.from,
            System::Welcome(handshake) => !from_client && handshake.incarnation == envelope.from,
            System::HelloAgain | System::Refuse(_) => !from_client,
            // A ping from a peer that has not joined triggers a new handshake. A joined peer's ping
            // must carry the incarnation that joined.
            System::Ping(_) => from_client && joined.is_none_or(|joined| joined == envelope.from),
            System::Pong(_) => !from_client && joined == Some(envelope.from),
            System::Goodbye | System::Labels(_) | System::Peers(_) => joined == Some(envelope.from),
        }
    }

    /// Whether an envelope is from the peer joined on its route. If so, records the peer's
    /// activity.
    #[inline(always)]
    fn is_from_joined_peer(
        &mut self,
        now: Time,
        origin: &mut FrameOrigin,
        from: Incarnation,
    ) -> bool {
        if origin.joined != Some(from) && self.joined_as(origin.route) == Some(from) {
            origin.joined = Some(from);
            self.alive(now, origin.route);
        }
        origin.joined == Some(from)
    }

    fn accept_message(
        &mut self,
        now: Time,
        origin: &mut FrameOrigin,
        envelope: Envelope,
        mut headers: Headers,
        lateness: Duration,
    ) {
        let route = origin.route;
        let for_us = envelope.to == self.settings.identity.incarnation;
        if !for_us || !self.is_from_joined_peer(now, origin, envelope.from) {
            return self.reject_unjoined(now, route, &envelope);
        }
        if !self.is_within_rate(now, route, &envelope) {
            self.counters.over_rate += 1;
            let message = "the per-peer message rate limit is exceeded";
            return self.refuse_request(now, route, &envelope, ErrorCode::Busy, message);
        }
        let deadline = envelope.time_left.map(|left| now + left.saturating_sub(lateness));
        if deadline.is_some_and(|deadline| deadline <= now) {
            self.counters.expired += 1;
            return self.refuse_request(
                now,
                route,
                &envelope,
                ErrorCode::Expired,
                "the deadline passed before the request arrived",
            );
        }
        let max = self.payload_bytes_max(envelope.subject.is_system());
        if envelope.payload.len() > max {
            self.counters.reject("payload_too_large");
            let bytes = envelope.payload.len();
            let message = format!("payload of {bytes} bytes is over the limit of {max}");
            return self.refuse_request(
                now,
                route,
                &envelope,
                ErrorCode::PayloadTooLarge,
                &message,
            );
        }
        let is_packets = envelope.subject.as_bytes() == TUNNEL_SUBJECT.as_bytes();
        if is_packets && envelope.kind == Kind::Tick && tunnel_of(route).is_none() {
            return self.accept_packets(now, route, &envelope.payload, &headers, lateness);
        }
        let Some(peer) = self.links.peer(route).cloned() else { return };
        let of_system = if envelope.subject.is_system() { envelope.subject.as_str() } else { "" };
        match of_system {
            "" => {}
            // The site protocol is spoken between neighbours, so a tunnel must not carry it.
            _ if tunnel_of(route).is_some() && of_system.starts_with(SITE_PREFIX) => {
                return self.counters.reject("not_forwarded");
            }
            FORWARD_SUBJECT | RELAYED_SUBJECT => {
                return self.accept_forwarded(now, route, &peer, envelope, headers, deadline);
            }
            SPREAD_SUBJECT if envelope.kind == Kind::Tick => {
                return self.accept_spread(now, route, &peer, envelope.payload, &headers);
            }
            CHECK_SUBJECT if envelope.kind == Kind::Tick => {
                return self.accept_check(now, route, &peer, envelope.payload);
            }
            CANCEL_SUBJECT if self.cancel_forwarded(now, route, &envelope.payload) => return,
            _ => {}
        }
        let sender = self.sender(route, None, &mut headers);
        self.outputs.push(Output::Deliver(Inbound {
            peer,
            sender,
            route,
            request: envelope.request,
            subject: envelope.subject,
            format: envelope.format,
            payload: envelope.payload,
            headers,
            deadline,
        }));
    }

    /// Whether the rate limit lets a peer send this message now. Messages between members of
    /// replicated services are exempt, because they also carry other nodes' traffic.
    fn is_within_rate(&mut self, now: Time, route: Route, envelope: &Envelope) -> bool {
        let Some(per_second) = self.settings.peer_rate else { return true };
        let subject = &envelope.subject;
        // Flow-controlled ticks and addressed calls are application messages, despite their
        // system subjects.
        let wraps =
            |subject: &str| subject.starts_with(FLOW_CONTROL_PREFIX) || subject == CALL_SUBJECT;
        let is_system = subject.is_system() && !wraps(subject.as_str());
        if is_system && self.cached(route, None, None).role() == Role::Peer {
            return true;
        }
        self.links.take_rate(now, route, per_second)
    }

    /// Rejects a request or tick from a peer that has not joined, or for an earlier incarnation of
    /// this node.
    fn reject_unjoined(&mut self, now: Time, route: Route, envelope: &Envelope) {
        self.counters.reject("not_joined");
        let message = "complete the handshake first";
        self.refuse_request(now, route, envelope, ErrorCode::ProtocolNotReady, message);
        // If another peer has joined on this route, the message does not count as its activity.
        if let Route::Downstream(unknown) = route
            && self.joined_as(route).is_none()
        {
            self.listener_input(now, listener::Input::Alive { route: unknown });
        }
    }

    fn refuse_request(
        &mut self,
        now: Time,
        route: Route,
        envelope: &Envelope,
        code: ErrorCode,
        message: &str,
    ) {
        if envelope.kind == Kind::Request {
            self.reply_error(now, route, envelope.request, code, message);
        }
    }

    fn accept_reply(&mut self, now: Time, origin: &mut FrameOrigin, envelope: Envelope) {
        let route = origin.route;
        if !self.is_from_joined_peer(now, origin, envelope.from)
            && !reply_of_any_incarnation::is_planted()
        {
            return self.counters.reject("not_joined");
        }
        let error = (envelope.kind == Kind::Error).then(|| ErrorCode::from_number(envelope.code));
        let answer = TickAnswer::of(error, &envelope.payload);
        if self.tick_windows.acknowledge(route, envelope.request, answer) {
            return;
        }
        let request = self.requests.complete(envelope.request, route);
        let Some(OpenRequest { caller, peer, .. }) = request else { return };
        let result = if let Some(code) = error {
            let message = String::from_utf8_lossy(&envelope.payload).into_owned();
            // If the request was forwarded to a relay, the text names the node that has refused it.
            let relay = self.links.peer(route).filter(|neighbour| **neighbour != peer);
            let (peer, message) = match relay {
                Some(relay) => refused_by(relay, &message),
                None => (peer, message),
            };
            Err(RequestError::Handler { peer, code, message })
        } else {
            Ok(Reply { peer, format: envelope.format, payload: envelope.payload })
        };
        self.resolve(caller, result);
    }

    /// Records activity: any valid envelope from a joined peer counts as a heartbeat.
    fn alive(&mut self, now: Time, route: Route) {
        match route {
            _ if tunnel_of(route).is_some() => {}
            Route::Upstream(link) => self.dialer_input(now, link, dialer::Input::Alive),
            Route::Downstream(route) => self.listener.handle(now, listener::Input::Alive { route }),
        }
    }

    /// Handles progress of a slowly arriving message. The sender's pings are queued behind that
    /// message and go unanswered, so we send an unsolicited pong.
    pub(crate) fn arriving(&mut self, now: Time, route: Route) {
        if self.joined_as(route).is_none() {
            return;
        }
        self.alive(now, route);
        self.links.note_heard(now, route);
        if let Route::Downstream(_) = route {
            // Number 0 matches no ping, since pings are numbered from 1.
            let revision = self.settings.identity.revision;
            self.send_system(now, route, &System::Pong(Ping { number: 0, revision, ticks: 0 }));
        }
    }
}

zmesh_base::mutant! {
    /// Accepts a reply from any incarnation of the peer.
    pub(crate) mod reply_of_any_incarnation
}
