//! Shell: The operations of clients at a leader, which need no task: the driver answers them.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    OPERATIONS_MAX, Passing, Service, is_gone, refusal, submit, time_to_work, worth_trying_again,
};
use crate::node::shortcut::{Offer, Responder};
use crate::replica::core::Reply;
use crate::replica::operation::{Operation, encode};
use crate::replica::shared::{HELD_BYTES_MAX, Held};
use crate::replica::ticket::Ticket;
use crate::time::Time;

/// What an operation without a task counts at least, so that there are no more of those either.
const HELD_BYTES_MIN: usize = HELD_BYTES_MAX / OPERATIONS_MAX;

impl Service {
    /// Takes a request if this replica leads, which needs no task of its own.
    pub(super) fn take(self: &Arc<Self>, offer: &mut Offer<'_>, direct: bool) {
        let Some(shared) = self.replica.upgrade().filter(|shared| shared.leads()) else { return };
        let Some(held) = shared.hold(offer.payload().len().max(HELD_BYTES_MIN)) else { return };
        let (began, bytes) = (shared.clock.now(), offer.payload().clone());
        let deadline = began + time_to_work(&shared, offer.deadline().map(|end| end - began));
        let (service, responder) = (Arc::clone(self), offer.take());
        let taken =
            Taken { service, direct, bytes: bytes.clone(), began, deadline, responder, held };
        let ticket = Ticket::calling(|reply| taken.conclude(reply));
        submit(&shared, self.operation, bytes, deadline, ticket);
    }
}

/// An operation that the driver of a leader answers itself.
struct Taken {
    service: Arc<Service>,
    direct: bool,
    bytes: Bytes,
    began: Time,
    deadline: Time,
    responder: Responder,
    held: Held,
}

impl Taken {
    /// Answers the client. If the leadership has ended meanwhile, the operation goes on as at any follower.
    fn conclude(self, reply: Reply) {
        let Self { service, direct, bytes, began, deadline, responder, held } = self;
        let Service { name, operation, .. } = *service;
        if operation == Operation::Command
            && let Some(shared) = service.replica.upgrade()
        {
            shared.note_commit(began, &reply);
        }
        let error = match reply {
            Ok(applied) => return responder.send(Ok(encode(&applied))),
            Err(error) => error,
        };
        let (Some(shared), Some(node)) = (service.replica.upgrade(), service.node.upgrade()) else {
            return responder.send(Err(refusal(&error, None)));
        };
        let passing = Passing { name, operation, node, shared };
        let refusal = passing.refuse(&error);
        let is_late = passing.shared.clock.now() >= deadline;
        if direct || is_late || is_gone(&error) || !worth_trying_again(operation, &refusal) {
            return responder.send(Err(refusal));
        }
        tokio::spawn(async move {
            responder.send(passing.anywhere(bytes, deadline).await);
            drop(held);
        });
    }
}
