//! Messages of a node to itself. They have the same checks, limits and deadlines as all others, and are not
//! sent anywhere.

use bytes::Bytes;

use super::{Caller, Core, Delivery, Message, Output, Reply, Waiting};
use crate::error::ErrorCode;
use crate::id::RequestId;
use crate::keys::Role;
use crate::node::error::{RequestError, TickError};
use crate::protocol::envelope::{Kind, Subject};
use crate::time::Time;
use crate::transport::{LinkId, Route};

/// The route of a node to itself; links are counted from 1.
pub(super) const ITSELF: Route = Route::Upstream(LinkId(0));

/// What a node has sent to itself.
#[derive(Debug, Default)]
pub(super) struct Itself {
    /// Its requests that are not answered.
    pub(super) in_flight: usize,
    /// Bytes delivered since the outputs were last empty: they wait there for the shell.
    waiting_bytes: usize,
}

impl<T> Core<T> {
    /// Whether messages to this name stay here.
    pub(super) fn is_itself(&self, to: &str) -> bool {
        to == self.settings.identity.node.as_str()
    }

    /// Whether somebody would get an answer by this route.
    pub(crate) fn reaches(&self, route: Route) -> bool {
        route == ITSELF && !self.stopped || self.joined_as(route).is_some()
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
        if !self.takes_from_itself(message) {
            return Err((ticket, RequestError::Full { peer }));
        }
        let waiting = Waiting { caller: Caller::Here(ticket), peer: peer.clone(), timeout };
        match self.requests.insert(now + timeout, ITSELF, waiting) {
            Ok(request) => {
                self.itself.in_flight += 1;
                self.deliver_to_itself(request, Some(now + timeout), message);
                Ok(request)
            }
            Err(full) => match full.ticket.caller {
                Caller::Here(ticket) => Err((ticket, RequestError::Full { peer })),
                Caller::There(_) => unreachable!("it was made here"),
            },
        }
    }

    pub(super) fn tick_itself(&mut self, message: Message<'_>) -> Result<(), TickError> {
        self.check(message).map_err(TickError::Invalid)?;
        if !self.takes_from_itself(message) {
            self.counters.ticks_refused_full += 1;
            return Err(TickError::Full { peer: self.settings.identity.node.clone() });
        }
        self.deliver_to_itself(RequestId::NONE, None, message);
        Ok(())
    }

    /// The limits are those of a queue to a peer.
    fn takes_from_itself(&mut self, message: Message<'_>) -> bool {
        if self.outputs.is_empty() {
            self.itself.waiting_bytes = 0;
            return true;
        }
        let limits = self.settings.queue;
        self.outputs.len() < limits.messages_max
            && self.itself.waiting_bytes + message.payload.len() <= limits.bytes_max
    }

    fn deliver_to_itself(
        &mut self,
        request: RequestId,
        deadline: Option<Time>,
        message: Message<'_>,
    ) {
        self.itself.waiting_bytes += message.payload.len();
        self.outputs.push_back(Output::Deliver(Delivery {
            peer: self.settings.identity.node.clone(),
            role: Role::Peer,
            route: ITSELF,
            request,
            subject: Subject::new(message.subject).unwrap_or_default(),
            format: message.format,
            payload: Bytes::copy_from_slice(message.payload),
            headers: message.headers.clone(),
            deadline,
        }));
    }

    /// Resolves a request of this node with its own answer.
    pub(super) fn answer_itself(
        &mut self,
        kind: Kind,
        request: RequestId,
        code: u16,
        message: Message<'_>,
    ) {
        let Some(waiting) = self.requests.complete(request, ITSELF) else { return };
        let (peer, payload) = (waiting.peer.clone(), message.payload);
        let result = match kind == Kind::Error {
            true => Err(RequestError::Handler {
                peer,
                code: ErrorCode::from_number(code),
                message: String::from_utf8_lossy(payload).into_owned(),
            }),
            false => {
                let payload = Bytes::copy_from_slice(payload);
                Ok(Reply { peer, format: message.format, payload })
            }
        };
        self.resolve(waiting, result);
    }

    /// A request is not in flight any more.
    pub(super) fn request_ended(&mut self, waiting: &Waiting<T>) {
        match self.is_itself(waiting.peer.as_str()) {
            true => self.itself.in_flight = self.itself.in_flight.saturating_sub(1),
            false => self.peers.request_ended(&waiting.peer),
        }
    }
}
