//! Sends requests, ticks and system messages, and notifies callers of their results.

use std::time::Duration;

use zmesh_base::{NodeId, RequestId, Time};
use zmesh_protocol::subject::Subject;
use zmesh_transport::transport::Route;

use super::flow_control::window::TickAnswer;
use super::in_flight::{OpenRequest, RequestOrigin};
use super::{CANCEL_SUBJECT, LOOPBACK, Message, Reply};
use crate::core::{Core, Output};
use crate::error::{HandlerError, InvalidMessage, RequestError, TickError};
use crate::link::send_queue::Queued;
use crate::peers::PeerLoad;
use crate::wire::envelope::Kind;
use crate::wire::system::{Ping, System};

impl<T> Core<T> {
    /// Sends a request to the peer `to`.
    #[inline]
    pub(crate) fn request(
        &mut self,
        now: Time,
        to: &str,
        message: Message<'_>,
        timeout: Duration,
        ticket: T,
    ) -> Result<RequestId, (T, RequestError)> {
        let headers = match self.admit(to, message) {
            Ok(headers) => headers,
            Err(invalid) => return Err((ticket, RequestError::Invalid(invalid))),
        };
        let message = Message { headers: headers.as_ref().unwrap_or(message.headers), ..message };
        if self.is_itself(to) {
            return self.request_itself(now, message, timeout, ticket);
        }
        let (peer, load, route) = match self.route_request(now, to, message) {
            Ok(found) => found,
            Err(error) => return Err((ticket, error)),
        };
        let request = self.start_request(now, route, peer, load, timeout, ticket)?;
        self.links.push_request(now, route, request, Some(timeout), message);
        self.silence.sent(now);
        Ok(request)
    }

    /// Adds a local caller's request to the table, or returns its ticket.
    #[inline(always)]
    pub(super) fn start_request(
        &mut self,
        now: Time,
        route: Route,
        peer: NodeId,
        load: PeerLoad,
        timeout: Duration,
        ticket: T,
    ) -> Result<RequestId, (T, RequestError)> {
        let request =
            OpenRequest { caller: RequestOrigin::Local(ticket), peer, timeout, _load: load };
        let started = self.requests.start(now, route, request);
        started.map_err(|refused| match refused.caller {
            RequestOrigin::Local(ticket) => (ticket, RequestError::Full { peer: refused.peer }),
            RequestOrigin::Remote(_) => unreachable!("the caller is local"),
        })
    }

    /// Logs a likely cause if an application message was addressed to a peer that has not joined.
    pub(super) fn note_absence(&mut self, now: Time, message: Message<'_>) {
        if !message.system {
            self.note_no_receiver(now);
        }
    }

    /// The recipient of a request and its send queue, if the request can be sent now.
    #[inline(always)]
    fn route_request(
        &mut self,
        now: Time,
        to: &str,
        message: Message<'_>,
    ) -> Result<(NodeId, PeerLoad, Route), RequestError> {
        if self.stopped {
            return Err(RequestError::Stopped);
        }
        self.check(message).map_err(RequestError::Invalid)?;
        let (direct, load) = self.peers.for_request(to);
        let found = direct.or_else(|| self.indirect_route_to(now, to, message.subject));
        let Some((peer, route)) = found else {
            self.note_absence(now, message);
            return Err(RequestError::NoPeer { peer: to.to_owned() });
        };
        if !self.links.has_capacity(route, message) || !self.requests.has_capacity() {
            return Err(RequestError::Full { peer });
        }
        Ok((peer, load, route))
    }

    /// Sends a tick to the peer `to`.
    pub(crate) fn tick(
        &mut self,
        now: Time,
        to: &str,
        message: Message<'_>,
    ) -> Result<(), TickError> {
        if self.stopped {
            return Err(TickError::Stopped);
        }
        let headers = self.admit(to, message).map_err(TickError::Invalid)?;
        let message = Message { headers: headers.as_ref().unwrap_or(message.headers), ..message };
        if self.is_itself(to) {
            return self.tick_itself(message);
        }
        self.check(message).map_err(TickError::Invalid)?;
        let Some((peer, route)) = self.route_to(now, to, message.subject) else {
            self.note_absence(now, message);
            return Err(TickError::NoPeer { peer: to.to_owned() });
        };
        if !self.links.has_capacity(route, message) {
            self.counters.ticks_refused_full += 1;
            return Err(TickError::Full { peer });
        }
        self.links.push_tick(now, route, message);
        self.silence.sent(now);
        Ok(())
    }

    /// Cancels a request and notifies the node that handles it.
    pub(crate) fn cancel(&mut self, now: Time, request: RequestId) {
        let Some(route) = self.requests.route(request) else { return };
        self.requests.cancel(request);
        let id = request.0.to_le_bytes();
        let message = Message::of_system(CANCEL_SUBJECT, &id);
        if route == LOOPBACK {
            // If the queue is full, the handler sees the cancellation at the request's deadline
            // instead.
            drop(self.tick_itself(message));
        } else if self.links.has_capacity(route, message) {
            self.links.push_tick(now, route, message);
        }
    }

    /// Records that a tick handler failed. The failure is only counted and logged, rate-limited.
    pub(crate) fn tick_failed(&mut self, now: Time, route: Route, error: &HandlerError) {
        self.counters.reject("tick_failed");
        self.drop_log.note(now, route, error);
    }

    #[inline(always)]
    pub(crate) fn check(&self, message: Message<'_>) -> Result<(), InvalidMessage> {
        if Subject::check(message.subject.as_bytes()).is_err() {
            return Err(InvalidMessage::Subject(message.subject.to_owned()));
        }
        self.check_beside_syntax(message)
    }

    /// Like [`check`](Self::check), for a subject that is known to be well-formed.
    #[inline]
    pub(super) fn check_beside_syntax(&self, message: Message<'_>) -> Result<(), InvalidMessage> {
        if message.subject.starts_with('_') && !message.system {
            return Err(InvalidMessage::SystemSubject(message.subject.to_owned()));
        }
        let max = self.payload_bytes_max(message.system);
        if message.payload_bytes() > max {
            Err(InvalidMessage::TooLarge { bytes: message.payload_bytes(), max })
        } else {
            Ok(())
        }
    }

    /// Queues a system message, or drops it if the peer is not reading and too many are queued.
    pub(crate) fn send_system(&mut self, now: Time, route: Route, message: &System) {
        let ticks_sent = self.queues().peek(route).map(|link| link.tick_count.sent);
        let (kind, payload) = match (message, ticks_sent) {
            (System::Peers(known), _) => (Kind::Peers, self.authority.encode_gossip(known, &[])),
            (System::Ping(ping), Some(ticks)) => System::Ping(Ping { ticks, ..*ping }).encode(),
            (System::Pong(ping), Some(ticks)) => System::Pong(Ping { ticks, ..*ping }).encode(),
            _ => message.encode(),
        };
        self.links.push_system(now, route, kind, &payload, &mut self.counters);
    }

    /// Counts the messages that could not be sent, and fails their requests immediately.
    pub(crate) fn unsent(&mut self, route: Route, queued: &Queued) {
        if queued.is_system() {
            self.counters.dropped_full += 1;
        } else {
            self.counters.dropped_not_connected += queued.messages() as u64;
        }
        for id in queued.requests() {
            self.tick_windows.acknowledge(route, id, TickAnswer::Failed);
            if let Some(request) = self.requests.cancel(id) {
                let error = RequestError::NotConnected { peer: request.peer };
                self.resolve(request.caller, Err(error));
            }
        }
    }

    /// Fails the requests that were sent on a lost link. Their effect is unknown.
    pub(crate) fn fail_requests(&mut self, route: Route, peer: &NodeId) {
        self.counters.requests_lost += self.tick_windows.close(route);
        for request in self.requests.fail_route(route) {
            self.counters.requests_lost += 1;
            self.resolve(request.caller, Err(RequestError::PeerLost { peer: peer.clone() }));
        }
    }

    /// Passes the result of a request that has left the table to its caller.
    #[inline(always)]
    pub(crate) fn resolve(
        &mut self,
        caller: RequestOrigin<T>,
        result: Result<Reply, RequestError>,
    ) {
        let output = match (caller, result) {
            (RequestOrigin::Local(ticket), result) => Output::Resolve(ticket, result),
            (RequestOrigin::Remote(to), Ok(reply)) => {
                Output::Answer(to, Ok((reply.format, reply.payload)))
            }
            (RequestOrigin::Remote(to), Err(error)) => {
                Output::Answer(to, Err(self.forwarding_error(error)))
            }
        };
        self.outputs.push(output);
    }

    /// This node's requests in flight, each with its recipient, its send time and its ticket.
    pub(crate) fn own_requests(&self) -> impl Iterator<Item = (RequestId, &NodeId, Time, &T)> {
        self.requests.local()
    }

    /// When anything last arrived on the link that carries the requests to `peer`.
    pub(crate) fn heard(&self, peer: &NodeId) -> Time {
        let route = self.peers.route(peer.as_str());
        route.and_then(|(_, route)| self.queues().peek(route)).map_or(Time::ZERO, |link| link.heard)
    }

    /// Times out a request before its deadline.
    pub(crate) fn abandon(&mut self, now: Time, request: RequestId, sent: Time) {
        if let Some(OpenRequest { caller, peer, .. }) = self.requests.cancel(request) {
            self.resolve(caller, Err(RequestError::Timeout { peer, after: now - sent }));
        }
    }
}
