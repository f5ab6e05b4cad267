//! Shell: A fast path for system requests that an existing task answers.
//!
//! A handler that has to wait costs a task and a channel per request. To avoid that cost, a handler
//! may register a shortcut: a synchronous function that is offered each request first.

use std::sync::Arc;

use bytes::Bytes;
use zmesh_base::Time;
use zmesh_protocol::payload::Format;
use zmesh_transport::transport::Route;

use super::Outcome;
use crate::error::HandlerError;
use crate::message::{Inbound, ReplyTo};
use crate::rights::permissions::Principal;

/// A function that either takes a request or leaves it to the handler. It runs in the node's
/// driver, so it must neither block nor panic. It must also bound the number of requests that it
/// takes.
pub(crate) type Shortcut = Arc<dyn Fn(&mut OfferedRequest<'_>) + Send + Sync>;

/// Sends the outcome of a request.
pub(crate) type Finish = Arc<dyn Fn(ReplyTo, Outcome) + Send + Sync>;

/// A request that has just arrived.
pub struct OfferedRequest<'a> {
    finish: &'a Finish,
    delivery: &'a Inbound,
    is_taken: bool,
}

/// Answers one request.
pub struct Responder {
    finish: Finish,
    to: ReplyTo,
}

/// Offers a request to a shortcut, and returns whether it was taken.
pub(crate) fn offer(shortcut: &Shortcut, finish: &Finish, delivery: &Inbound) -> bool {
    let mut offer = OfferedRequest { finish, delivery, is_taken: false };
    shortcut(&mut offer);
    offer.is_taken
}

impl OfferedRequest<'_> {
    /// The payload of the request.
    pub fn payload(&self) -> &Bytes {
        &self.delivery.payload
    }

    /// Who has sent the request.
    pub fn sender(&self) -> &Principal {
        &self.delivery.sender
    }

    /// The deadline of the request.
    pub fn deadline(&self) -> Option<Time> {
        self.delivery.deadline
    }

    /// Takes the request, so that the handler does not get it.
    pub fn take(&mut self) -> Responder {
        self.is_taken = true;
        Responder { finish: Arc::clone(self.finish), to: self.delivery.reply_to() }
    }
}

impl Responder {
    /// The link on which the reply is sent.
    pub fn route(&self) -> Route {
        self.to.route
    }

    /// Answers the request.
    pub fn send(self, result: Result<Bytes, HandlerError>) {
        (self.finish)(self.to, result.map(|payload| (Format::Raw, payload)));
    }
}
