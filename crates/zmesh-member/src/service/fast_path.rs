//! Shell: The leader's fast path for client operations: the driver responds directly, without
//! spawning a task.

use std::sync::Arc;

use bytes::Bytes;
use zmesh_base::Time;
use zmesh_mesh::handler::shortcut::{OfferedRequest, Responder};
use zmesh_mesh::rights::permissions::Principal;
use zmesh_protocol::access::Rights;
use zmesh_protocol::replica::operation::{OperationKind, OperationResponse};
use zmesh_replica::__private::ReplyTicket;
use zmesh_replica::Reply;

use super::forwarding::{is_gone, should_retry};
use super::large_replies::encode_if_fits;
use super::{Forwarder, OPERATIONS_MAX, OperationHandler, refusal, submit, time_to_work};
use crate::access::{Admitted, Asker, Purpose};
use crate::state::{HELD_BYTES_MAX, HeldBytes};

/// The minimum size that a fast-path operation counts against `HELD_BYTES_MAX`. This limits the
/// number of such operations to `OPERATIONS_MAX`.
const HELD_BYTES_MIN: usize = HELD_BYTES_MAX / OPERATIONS_MAX;

impl OperationHandler {
    /// Accepts a request on the fast path if this replica is the leader.
    pub(super) fn take(self: &Arc<Self>, offer: &mut OfferedRequest<'_>, direct: bool) {
        let Some(shared) = self.replica.upgrade().filter(|shared| shared.driver.leads()) else {
            return;
        };
        if shared.gated(self.operation, offer.payload()).is_some() {
            return;
        }
        let Some(held) = shared.hold(offer.payload().len().max(HELD_BYTES_MIN)) else { return };
        let began = shared.driver.clock.now();
        let bytes = offer.payload().clone();
        let deadline = began + time_to_work(offer.deadline().map(|end| end - began));
        let sender = offer.sender().clone();
        let responder = offer.take();
        let admitted =
            shared.admission.admit_sender(&sender, self.operation, bytes.clone(), Purpose::Run);
        let Admitted { bytes: admitted, review } = match admitted {
            Ok(admitted) => admitted,
            Err(denial) => return responder.send(Err(denial)),
        };
        let accepted = FastOperation {
            service: Arc::clone(self),
            sender,
            review,
            direct,
            bytes,
            began,
            deadline,
            responder,
            held,
        };
        let ticket = ReplyTicket::calling(|reply| accepted.complete(reply));
        submit(&shared, self.operation, admitted, deadline, ticket);
    }
}

/// An operation that the leader's driver responds to directly.
struct FastOperation {
    service: Arc<OperationHandler>,
    sender: Principal,
    review: Option<Rights>,
    direct: bool,
    /// The operation as its caller sent it.
    bytes: Bytes,
    began: Time,
    deadline: Time,
    responder: Responder,
    held: HeldBytes,
}

impl FastOperation {
    /// Responds to the client. If leadership was lost meanwhile, the operation is forwarded as on
    /// any follower.
    fn complete(self, reply: Reply) {
        let Self { service, sender, review, direct, bytes, began, deadline, responder, held } =
            self;
        let operation = service.operation;
        if operation == OperationKind::Command
            && let Some(shared) = service.replica.upgrade()
        {
            shared.note_commit(began, &reply);
        }
        let route = responder.route();
        let error = match reply {
            Ok(applied) => {
                let reviewed = match review.as_ref().and_then(|_| service.replica.upgrade()) {
                    Some(shared) => shared.admission.review(review.as_ref(), applied),
                    None => Ok(applied),
                };
                let encode = |it| {
                    encode_if_fits(&service.node, route, operation, OperationResponse::Applied(it))
                };
                return responder.send(reviewed.and_then(encode));
            }
            Err(error) => error,
        };
        let Some(shared) = service.replica.upgrade() else {
            return responder.send(Err(refusal(&error, None)));
        };
        let asker = Asker::Remote(sender);
        let forwarder = Forwarder { operation, node: &service.node, shared: &shared, asker };
        let refusal = forwarder.refuse(&error);
        let asker = forwarder.asker;
        let is_late = shared.driver.clock.now() >= deadline;
        if direct || is_late || is_gone(&error) || !should_retry(operation, &refusal) {
            return responder.send(Err(refusal));
        }
        tokio::spawn(async move {
            let forwarder = Forwarder { operation, node: &service.node, shared: &shared, asker };
            let response = forwarder.route(bytes, deadline).await;
            responder
                .send(response.and_then(|it| encode_if_fits(&service.node, route, operation, it)));
            drop(held);
        });
    }
}
