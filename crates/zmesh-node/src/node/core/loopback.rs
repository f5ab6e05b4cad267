//! Loopback: messages from a node to itself. They have the same checks, limits and deadlines as
//! other messages, but bypass the transport.

use bytes::Bytes;

use super::{Caller, Core, Delivery, Message, Output, Reply, Waiting};
use crate::error::ErrorCode;
use crate::id::RequestId;
use crate::node::error::{RequestError, TickError};
use crate::protocol::envelope::{Kind, Subject};
use crate::time::Time;
use crate::transport::{LinkId, Route};

/// The loopback route; real links are numbered from 1.
pub(super) const LOOPBACK: Route = Route::Upstream(LinkId(0));

/// Accounting of a node's messages to itself.
#[derive(Debug, Default)]
pub(super) struct Loopback {
    /// Loopback requests in flight.
    pub(super) in_flight: usize,
    /// Bytes delivered since the output queue was last empty. This estimates what the shell has not
    /// taken yet.
    waiting_bytes: usize,
}

impl<T> Core<T> {
    /// Whether `to` is this node's own name.
    pub(super) fn is_itself(&self, to: &str) -> bool {
        to == self.settings.identity.node.as_str()
    }

    /// Whether a response on this route can still be delivered.
    pub(crate) fn reaches(&self, route: Route) -> bool {
        route == LOOPBACK && !self.stopped || self.joined_as(route).is_some()
    }

    pub(super) fn request_itself(
        &mut self,
        now: Time,
        message: Message<'_>,
        timeout: std::time::Duration,
        ticket: T,
    ) -> Result<RequestId, (T, RequestError)> {
        let peer = self.settings.identity.node.clone();
        if self.stopped {
            return Err((ticket, RequestError::Stopped));
        }
        if let Err(invalid) = self.check(message) {
            return Err((ticket, RequestError::Invalid(invalid)));
        }
        if !self.has_loopback_capacity(message) {
            return Err((ticket, RequestError::Full { peer }));
        }
        let waiting = Waiting { caller: Caller::Local(ticket), peer: peer.clone(), timeout };
        match self.requests.insert(now + timeout, LOOPBACK, waiting) {
            Ok(request) => {
                self.loopback.in_flight += 1;
                self.deliver_to_itself(request, Some(now + timeout), message);
                Ok(request)
            }
            Err(full) => match full.ticket.caller {
                Caller::Local(ticket) => Err((ticket, RequestError::Full { peer })),
                Caller::Remote(_) => unreachable!("the caller is local"),
            },
        }
    }

    pub(super) fn tick_itself(&mut self, message: Message<'_>) -> Result<(), TickError> {
        self.check(message).map_err(TickError::Invalid)?;
        if !self.has_loopback_capacity(message) {
            self.counters.ticks_refused_full += 1;
            return Err(TickError::Full { peer: self.settings.identity.node.clone() });
        }
        self.deliver_to_itself(RequestId::NONE, None, message);
        Ok(())
    }

    /// Whether a loopback message fits; the limits are those of a peer's send queue.
    fn has_loopback_capacity(&mut self, message: Message<'_>) -> bool {
        if self.outputs.is_empty() {
            self.loopback.waiting_bytes = 0;
            return true;
        }
        let limits = self.settings.queue;
        self.outputs.len() < limits.messages_max
            && self.loopback.waiting_bytes + message.payload.len() <= limits.bytes_max
    }

    fn deliver_to_itself(
        &mut self,
        request: RequestId,
        deadline: Option<Time>,
        message: Message<'_>,
    ) {
        self.loopback.waiting_bytes += message.payload.len();
        let mut headers = message.headers.clone();
        let sender = self.sender(LOOPBACK, None, &mut headers);
        self.outputs.push_back(Output::Deliver(Delivery {
            peer: self.settings.identity.node.clone(),
            sender,
            route: LOOPBACK,
            request,
            subject: Subject::new(message.subject).unwrap_or_default(),
            format: message.format,
            payload: Bytes::copy_from_slice(message.payload),
            headers,
            deadline,
        }));
    }

    /// Completes a loopback request with its response.
    pub(super) fn answer_itself(
        &mut self,
        kind: Kind,
        request: RequestId,
        code: u16,
        message: Message<'_>,
    ) {
        let Some(waiting) = self.requests.complete(request, LOOPBACK) else { return };
        let (peer, payload) = (waiting.peer.clone(), message.payload);
        let result = if kind == Kind::Error {
            Err(RequestError::Handler {
                peer,
                code: ErrorCode::from_number(code),
                message: String::from_utf8_lossy(payload).into_owned(),
            })
        } else {
            let payload = Bytes::copy_from_slice(payload);
            Ok(Reply { peer, format: message.format, payload })
        };
        self.resolve(waiting, result);
    }

    /// Decrements the in-flight count of a completed request.
    pub(super) fn request_ended(&mut self, waiting: &Waiting<T>) {
        if self.is_itself(waiting.peer.as_str()) {
            self.loopback.in_flight = self.loopback.in_flight.saturating_sub(1)
        } else {
            self.peers.request_ended(&waiting.peer)
        }
    }
}
