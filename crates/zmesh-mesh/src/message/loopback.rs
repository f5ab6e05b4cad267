//! Loopback: messages from a node to itself. They have the same checks, limits and deadlines as
//! other messages, but bypass the transport.

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::error::ErrorCode;
use zmesh_base::{RequestId, Time};
use zmesh_protocol::subject::Subject;
use zmesh_transport::transport::Route;

use super::flow_control::window::TickAnswer;
use super::in_flight::OpenRequest;
use super::{Inbound, LOOPBACK, Message, OutgoingResponse, Reply};
use crate::core::{Core, Output};
use crate::error::{RequestError, TickError};

impl<T> Core<T> {
    /// Whether `to` is this node's own name.
    pub(crate) fn is_itself(&self, to: &str) -> bool {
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
        timeout: Duration,
        ticket: T,
    ) -> Result<RequestId, (T, RequestError)> {
        let peer = self.settings.identity.node.clone();
        if self.stopped {
            return Err((ticket, RequestError::Stopped));
        }
        if let Err(invalid) = self.check(message) {
            return Err((ticket, RequestError::Invalid(invalid)));
        }
        if !self.outputs.has_loopback_capacity(message.payload_bytes(), self.settings.queue) {
            return Err((ticket, RequestError::Full { peer }));
        }
        let load = self.requests.own_load.clone();
        let request = self.start_request(now, LOOPBACK, peer, load, timeout, ticket)?;
        self.deliver_to_itself(request, Some(now + timeout), message);
        Ok(request)
    }

    pub(super) fn tick_itself(&mut self, message: Message<'_>) -> Result<(), TickError> {
        self.check(message).map_err(TickError::Invalid)?;
        if !self.outputs.has_loopback_capacity(message.payload_bytes(), self.settings.queue) {
            self.counters.ticks_refused_full += 1;
            return Err(TickError::Full { peer: self.settings.identity.node.clone() });
        }
        self.deliver_to_itself(RequestId::NONE, None, message);
        Ok(())
    }

    pub(super) fn deliver_to_itself(
        &mut self,
        request: RequestId,
        deadline: Option<Time>,
        message: Message<'_>,
    ) {
        let mut headers = message.headers.clone();
        let sender = self.sender(LOOPBACK, None, &mut headers);
        self.outputs.push_loopback(Inbound {
            peer: self.settings.identity.node.clone(),
            sender,
            route: LOOPBACK,
            request,
            subject: Subject::new(message.subject).unwrap_or_default(),
            format: message.format,
            payload: [message.head, message.tail].concat().into(),
            headers,
            deadline,
        });
    }

    /// Completes a loopback request with its response.
    pub(super) fn answer_itself(&mut self, response: OutgoingResponse<'_>) {
        let OutgoingResponse { request, error, format, payload, .. } = response;
        if self.tick_windows.acknowledge(LOOPBACK, request, TickAnswer::of(error, payload)) {
            // Only an output makes the driver wake the senders that wait.
            return self.outputs.push(Output::WindowOpened);
        }
        let request = self.requests.complete(request, LOOPBACK);
        let Some(OpenRequest { caller, peer, .. }) = request else { return };
        let result = match error {
            Some(code) => Err(RequestError::Handler {
                peer,
                // The code that a caller on another node would read from the wire.
                code: ErrorCode::from_number(code.number()),
                message: String::from_utf8_lossy(payload).into_owned(),
            }),
            None => Ok(Reply { peer, format, payload: Bytes::copy_from_slice(payload) }),
        };
        self.resolve(caller, result);
    }
}
