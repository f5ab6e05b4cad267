//! Handles incoming messages and queues outgoing ones.

use bytes::Bytes;

use super::forward_wire::{self, FORWARD_SUBJECT, SPREAD_SUBJECT};
use super::{
    CALL_SUBJECT, CANCEL_SUBJECT, Caller, Core, Delivery, Duration, FLOW_CONTROL_PREFIX, Message,
    Output, Reply, Waiting,
};
use crate::error::ErrorCode;
use crate::id::{Incarnation, RequestId};
use crate::keys::{PublicKey, Role};
use crate::link::assembly::Added;
use crate::link::dialer;
use crate::link::listener;
use crate::link::send_queue::Queued;
use crate::node::error::{InvalidMessage, RequestError};
use crate::protocol::envelope::{
    Envelope, HEADER_BYTES, Kind, Limits, Outgoing, SUBJECT_BYTES_MAX, Subject,
};
use crate::protocol::frame::Envelopes;
use crate::protocol::headers::Headers;
use crate::protocol::part::Part;
use crate::protocol::system::{self, Ping, Refusal, RefuseReason, System};
use crate::time::Time;
use crate::transport::Route;

impl<T> Core<T> {
    pub(super) fn received(
        &mut self,
        now: Time,
        route: Route,
        sender: Option<PublicKey>,
        frame: Bytes,
    ) {
        if let Err(foreign) = self.check_sender(route, sender) {
            if let Some(token) = sender.filter(|key| self.is_applicant(route, key)) {
                return self.accept_application(now, route, token, &frame);
            }
            self.counters.reject("foreign_key");
            return self.refuse_log.note(now, route, &foreign);
        }
        let frame = match Part::decode(&frame) {
            None => frame,
            Some(part) => match self.accept_part(now, route, &part) {
                None => return,
                Some(whole) => whole,
            },
        };
        let limits = Limits { payload_bytes_max: self.payload_bytes_max(true) };
        self.frame_sender = None;
        let mut envelopes = Envelopes::new(frame);
        while let Some(bytes) = envelopes.next() {
            match Envelope::decode_after(bytes, &limits, &self.last_headers) {
                Ok((envelope, headers)) => {
                    self.counters.received += 1;
                    if !headers.is_empty() {
                        self.last_headers.clone_from(&headers);
                    }
                    self.accept(now, route, sender, envelope, headers);
                }
                Err(error) => {
                    envelopes.stop();
                    self.counters.reject(error.reason());
                    self.refuse_log.note(now, route, &error);
                }
            }
        }
    }

    /// Handles one part of a large envelope, and returns the envelope once it is complete. Each
    /// part counts as activity of the peer.
    fn accept_part(&mut self, now: Time, route: Route, part: &Part) -> Option<Bytes> {
        if self.joined_as(route).is_none() {
            self.counters.reject("not_joined");
            return None;
        }
        self.queues.link(route)?.heard = now;
        let payload_max = self.payload_bytes_max(true);
        let bytes_max = payload_max + HEADER_BYTES + SUBJECT_BYTES_MAX;
        match self.queues.add_part(now, route, part, bytes_max, self.settings.queue) {
            Added::Whole(envelope) => return Some(envelope),
            Added::More => {
                if self.queues.is_answer_due(now, route, ARRIVING_HEARTBEAT_INTERVAL) {
                    self.arriving(now, route)
                } else {
                    self.alive(now, route)
                }
            }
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
        route: Route,
        sender: Option<PublicKey>,
        envelope: Envelope,
        headers: Headers,
    ) {
        let lateness = self.queues.link(route).map_or(Duration::ZERO, |link| {
            link.heard = now;
            let missing = link.note_sequence(envelope.sequence);
            self.counters.lost_on_links += u64::from(missing);
            link.tick_count.received += u64::from(envelope.kind == Kind::Tick);
            link.lateness(now, envelope.sent_ms)
        });
        match envelope.kind {
            Kind::Request | Kind::Tick => {
                self.accept_message(now, route, envelope, headers, lateness);
            }
            Kind::Reply | Kind::Error => self.accept_reply(now, route, envelope),
            Kind::Goodbye
            | Kind::Hello
            | Kind::HelloAgain
            | Kind::Labels
            | Kind::Peers
            | Kind::Ping
            | Kind::Pong
            | Kind::Refuse
            | Kind::Welcome => {
                self.frame_sender = None;
                self.accept_system(now, route, sender, &envelope);
            }
        }
    }

    fn accept_system(
        &mut self,
        now: Time,
        route: Route,
        sender: Option<PublicKey>,
        envelope: &Envelope,
    ) {
        let message = match System::decode(envelope.kind, &envelope.payload) {
            Ok(message) => message,
            Err(error) => {
                self.counters.reject("system_payload");
                self.refuse_log.note(now, route, &error);
                if envelope.kind == Kind::Hello {
                    let refusal = Refusal { reason: RefuseReason::Malformed };
                    self.send_system(now, route, &System::Refuse(refusal));
                }
                return;
            }
        };
        if !self.is_valid_from(route, &message, envelope) {
            return self.counters.reject("system_not_allowed");
        }
        if let System::Ping(ping) | System::Pong(ping) = message {
            self.record_tick_report(route, envelope.from, ping.ticks);
        }
        if let System::Hello(greeting) | System::Welcome(greeting) = &message {
            self.handshake_features = system::features(&envelope.payload);
            if envelope.kind == Kind::Hello {
                self.hello_address.clone_from(&greeting.address);
            }
        }
        let Some(mut message) = self.authorized(now, route, sender, message) else { return };
        if let System::Peers(known) = &mut message {
            self.add_discoverable(known, &envelope.payload);
        }
        let Some(message) = self.check_name_conflict(now, route, message) else { return };
        match route {
            Route::Upstream(link) => self.dialer_input(now, link, dialer::Input::System(message)),
            Route::Downstream(route) => {
                self.listener.handle(now, listener::Input::System { route, message });
                self.drain_server(now);
                self.forget_unjoined_key(route);
            }
        }
    }

    /// Handles a peer's report of how many ticks it has sent. Ticks that were not received are
    /// counted as lost.
    fn record_tick_report(&mut self, route: Route, from: Incarnation, ticks: u64) {
        if self.joined_as(route) != Some(from) {
            return;
        }
        if let Some(link) = self.queues.link(route) {
            let (before, lost) = link.tick_count.record_report(ticks);
            // The peer repeats its total with every ping, so replace its previous share of the
            // counter. The total is untrusted, hence the wrapping arithmetic.
            let count = &mut self.counters.ticks_lost;
            *count = count.wrapping_add(lost).wrapping_sub(before);
        }
    }

    /// Whether this system message is valid on this route and from this incarnation.
    fn is_valid_from(&self, route: Route, message: &System, envelope: &Envelope) -> bool {
        let from_client = matches!(route, Route::Downstream(_));
        let joined = self.joined_as(route);
        match message {
            System::Hello(greeting) => from_client && greeting.incarnation == envelope.from,
            System::Welcome(greeting) => !from_client && greeting.incarnation == envelope.from,
            System::HelloAgain | System::Refuse(_) => !from_client,
            // A ping from a peer that has not joined triggers a new handshake. A joined peer's ping
            // must carry the incarnation that joined.
            System::Ping(_) => from_client && joined.is_none_or(|joined| joined == envelope.from),
            System::Pong(_) => !from_client && joined == Some(envelope.from),
            System::Goodbye | System::Labels(_) | System::Peers(_) => joined == Some(envelope.from),
        }
    }

    /// The incarnation that has joined on this route.
    pub(super) fn joined_as(&self, route: Route) -> Option<Incarnation> {
        let peer = self.queues.peek(route)?.peer.as_ref()?;
        self.peers.incarnation(peer, route)
    }

    /// Whether an envelope is from the peer joined on its route. If so, records the peer's
    /// activity.
    fn is_from_joined_peer(&mut self, now: Time, route: Route, from: Incarnation) -> bool {
        if self.frame_sender != Some(from) && self.joined_as(route) == Some(from) {
            self.frame_sender = Some(from);
            self.alive(now, route);
        }
        self.frame_sender == Some(from)
    }

    fn accept_message(
        &mut self,
        now: Time,
        route: Route,
        envelope: Envelope,
        mut headers: Headers,
        lateness: Duration,
    ) {
        let for_us = envelope.to == self.settings.identity.incarnation;
        if !for_us || !self.is_from_joined_peer(now, route, envelope.from) {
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
        let Some(peer) = self.queues.peek(route).and_then(|link| link.peer.clone()) else { return };
        let of_system = if envelope.subject.is_system() { envelope.subject.as_str() } else { "" };
        match of_system {
            FORWARD_SUBJECT => {
                return self.accept_forwarded(now, route, &peer, envelope, headers, deadline);
            }
            SPREAD_SUBJECT if envelope.kind == Kind::Tick => {
                return self.accept_spread(now, route, &peer, envelope.payload, &headers);
            }
            CANCEL_SUBJECT if self.cancel_forwarded(now, route, &envelope.payload) => return,
            _ => {}
        }
        let sender = self.sender(route, None, &mut headers);
        self.outputs.push_back(Output::Deliver(Delivery {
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
        if is_system && self.role(route) == Role::Peer {
            return true;
        }
        self.queues.link(route).is_none_or(|link| link.rate.take(now, per_second))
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
            self.listener.handle(now, listener::Input::Alive { route: unknown });
            self.drain_server(now);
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

    fn accept_reply(&mut self, now: Time, route: Route, envelope: Envelope) {
        if !self.is_from_joined_peer(now, route, envelope.from)
            && !reply_of_any_incarnation::is_planted()
        {
            return self.counters.reject("not_joined");
        }
        let Some(waiting) = self.requests.complete(envelope.request, route) else { return };
        self.request_ended(&waiting);
        let Waiting { caller, peer, .. } = waiting;
        let result = if envelope.kind == Kind::Error {
            let code = ErrorCode::from_number(envelope.code);
            let message = String::from_utf8_lossy(&envelope.payload).into_owned();
            let answers = self.queues.peek(route).and_then(|link| link.peer.as_ref());
            let (peer, message) = match answers.filter(|answers| **answers != peer) {
                Some(relay) => forward_wire::refused_by(relay, &message),
                None => (peer, message),
            };
            Err(RequestError::Handler { peer, code, message })
        } else {
            Ok(Reply { peer, format: envelope.format, payload: envelope.payload })
        };
        self.notify_caller(caller, result);
    }

    /// Records activity: any valid envelope from a joined peer counts as a heartbeat.
    fn alive(&mut self, now: Time, route: Route) {
        match route {
            Route::Upstream(link) => self.dialer_input(now, link, dialer::Input::Alive),
            Route::Downstream(route) => self.listener.handle(now, listener::Input::Alive { route }),
        }
    }

    /// Handles progress of a slowly arriving message. The sender's pings are queued behind that
    /// message and go unanswered, so we send an unsolicited pong.
    pub(super) fn arriving(&mut self, now: Time, route: Route) {
        if self.joined_as(route).is_none() {
            return;
        }
        self.alive(now, route);
        if let Route::Downstream(_) = route {
            // Number 0 matches no ping, since pings are numbered from 1.
            let revision = self.settings.identity.revision;
            self.send_system(now, route, &System::Pong(Ping { number: 0, revision, ticks: 0 }));
        }
    }

    pub(super) fn resolve(&mut self, waiting: Waiting<T>, result: Result<Reply, RequestError>) {
        self.request_ended(&waiting);
        self.notify_caller(waiting.caller, result);
    }

    fn notify_caller(&mut self, caller: Caller<T>, result: Result<Reply, RequestError>) {
        let output = match caller {
            Caller::Local(ticket) => Output::Resolve(ticket, result),
            Caller::Remote(to) => {
                self.forwarded.ended(to);
                let answer = result.map(|reply| (reply.format, reply.payload));
                Output::Answer(to, answer.map_err(|error| self.forwarding_error(error)))
            }
        };
        self.outputs.push_back(output);
    }

    // ---- outgoing --------------------------------------------------------------------------

    pub(crate) fn check(&self, message: Message<'_>) -> Result<(), InvalidMessage> {
        let subject = || message.subject.to_owned();
        if Subject::check(message.subject.as_bytes()).is_err() {
            return Err(InvalidMessage::Subject(subject()));
        }
        if message.subject.starts_with('_') && !message.system {
            return Err(InvalidMessage::SystemSubject(subject()));
        }
        let max = self.payload_bytes_max(message.system);
        if message.payload.len() > max {
            Err(InvalidMessage::TooLarge { bytes: message.payload.len(), max })
        } else {
            Ok(())
        }
    }

    /// Whether the peer on this route understands headers.
    pub(super) fn supports_headers(&self, route: Route) -> bool {
        route == super::loopback::LOOPBACK
            || self.queues.peek(route).is_some_and(|link| link.supports_headers)
    }

    pub(super) fn has_capacity(&self, route: Route, message: Message<'_>) -> bool {
        let headers = message.headers.as_bytes();
        let bytes = message.payload.len() + message.subject.len() + headers.len();
        self.queues.has_capacity(route, bytes, self.settings.queue)
    }

    /// Whether a linked peer has queue capacity for a tick of `bytes` bytes, if `ticks` ticks of
    /// that size are queued together.
    pub(crate) fn has_capacity_for_tick(&self, to: &str, bytes: usize, ticks: usize) -> bool {
        let Ok(Some(first_hop)) = self.first_hop(to, Message::of_system("_", &[])) else {
            return false;
        };
        // Doubling the size allows for the envelope headers.
        let (all, limits) = (2 * bytes * ticks, self.settings.queue);
        self.queues.has_capacity(first_hop.route, all, limits)
            && all <= limits.total_bytes_max
            && bytes <= self.payload_bytes_max(false)
            && !self.stopped
            && !self.peers.has_remote()
    }

    /// Puts a request or a tick into the queue of its route.
    pub(super) fn enqueue(
        &mut self,
        now: Time,
        route: Route,
        kind: Kind,
        request: RequestId,
        time_left: Option<Duration>,
        message: Message<'_>,
    ) {
        let Some(link) = self.queues.link(route) else { return };
        let to = link.peer.as_ref().and_then(|peer| self.peers.incarnation(peer, route));
        let to = to.unwrap_or(Incarnation::UNKNOWN);
        let outgoing = Outgoing {
            kind,
            format: message.format,
            code: 0,
            sequence: link.next_sequence(),
            request,
            from: self.settings.identity.incarnation,
            to,
            sent_ms: millis(now),
            time_left,
            subject: message.subject,
            payload: message.payload,
        };
        let message = if link.supports_headers {
            outgoing.encode_with(message.headers)
        } else {
            outgoing.encode()
        };
        self.queues.push(route, Queued { message, request, kind });
    }

    /// Queues the response to a request, or drops it if the requester's queue is full.
    pub(super) fn answer(
        &mut self,
        now: Time,
        route: Route,
        kind: Kind,
        request: RequestId,
        code: u16,
        message: Message<'_>,
    ) {
        if route == super::loopback::LOOPBACK {
            return self.answer_itself(kind, request, code, message);
        }
        let to = self.joined_as(route);
        let joined = to.is_some();
        if joined && !self.has_capacity(route, message) {
            self.counters.replies_dropped_full += 1;
            return;
        }
        let sequence =
            self.queues.link(route).map_or(0, crate::link::send_queue::SendQueue::next_sequence);
        let encoded = Outgoing {
            kind,
            format: message.format,
            code,
            sequence,
            request,
            from: self.settings.identity.incarnation,
            to: to.unwrap_or(Incarnation::UNKNOWN),
            sent_ms: millis(now),
            time_left: None,
            subject: "",
            payload: message.payload,
        }
        .encode();
        let queued = Queued::new(self.charged(encoded), kind);
        if joined { self.queues.push(route, queued) } else { self.send_stray(route, queued) }
    }

    /// Queues a system message, or drops it if the peer is not reading and too many are queued.
    pub(super) fn send_system(&mut self, now: Time, route: Route, message: &System) {
        let to = self.joined_as(route).unwrap_or(Incarnation::UNKNOWN);
        let gossip = if let System::Peers(it) = message { self.encode_gossip(it) } else { vec![] };
        let link = self.queues.link(route);
        let (kind, payload) = match (message, &link) {
            (System::Peers(_), _) => (Kind::Peers, gossip),
            (System::Ping(ping), Some(link)) => {
                System::Ping(Ping { ticks: link.tick_count.sent, ..*ping }).encode()
            }
            (System::Pong(ping), Some(link)) => {
                System::Pong(Ping { ticks: link.tick_count.sent, ..*ping }).encode()
            }
            _ => message.encode(),
        };
        if link.as_ref().is_some_and(|link| !link.has_system_capacity()) {
            self.counters.dropped_full += 1;
            return;
        }
        let stray = link.is_none();
        let encoded = Outgoing {
            kind,
            format: Default::default(),
            code: 0,
            sequence: link.map_or(0, crate::link::send_queue::SendQueue::next_sequence),
            request: RequestId::NONE,
            from: self.settings.identity.incarnation,
            to,
            sent_ms: millis(now),
            time_left: None,
            subject: "",
            payload: &payload,
        }
        .encode();
        let queued = Queued::new(encoded, kind);
        if stray { self.send_stray(route, queued) } else { self.queues.push(route, queued) }
    }

    pub(super) fn send_stray(&mut self, route: Route, message: Queued) {
        if self.stray_sends.len() < super::STRAY_SENDS_MAX {
            self.stray_sends.push_back((route, message))
        } else {
            self.counters.dropped_full += 1
        }
    }

    /// Counts a message that could not be sent, and fails its request immediately.
    pub(super) fn unsent(&mut self, queued: &Queued) {
        if queued.is_system() {
            self.counters.dropped_full += 1;
        } else {
            self.counters.dropped_not_connected += 1;
        }
        if let Some(waiting) = self.requests.cancel(queued.request) {
            let error = RequestError::NotConnected { peer: waiting.peer.clone() };
            self.resolve(waiting, Err(error));
        }
    }
}

/// How often a heartbeat is sent to the sender of a message that arrives in parts. Transports
/// report the progress of an unsplit message at the same interval.
const ARRIVING_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// Milliseconds on our clock. The value wraps after 49 days, like the 32-bit field on the wire.
fn millis(now: Time) -> u32 {
    let millis = now.since_start().as_millis() & u128::from(u32::MAX);
    u32::try_from(millis).expect("masked to 32 bits")
}

zmesh_base::mutant! {
    /// Accepts a reply from any incarnation of the peer.
    pub(super) mod reply_of_any_incarnation
}
