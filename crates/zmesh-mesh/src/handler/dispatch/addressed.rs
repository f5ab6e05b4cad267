//! Unwraps the calls that address a server by id, and treats them as application requests.

use zmesh_base::error::ErrorCode;
use zmesh_protocol::pattern::Verb;

use super::Dispatcher;
use super::job::HandlerJob;
use crate::call::served::Addressee;
use crate::error::HandlerError;
use crate::handler::Call;
use crate::handler::registry::Handler;
use crate::message::Inbound;

impl Dispatcher {
    pub(super) fn deliver_addressed(&mut self, mut delivery: Inbound) {
        let reply_to = delivery.reply_to();
        let deadline = delivery.deadline;
        let (handler, stream) = match self.unwrap(&mut delivery) {
            Ok(found) => found,
            Err(error) => return self.outcomes.push((reply_to, Err(error))),
        };
        if handler.needs > delivery.sender.role() {
            return self.forbidden(reply_to, &delivery);
        }
        let mut call = Call::new(&self.node, Verb::Request, delivery);
        call.peer.stream = Some(stream);
        // The handler applies the middleware itself, before it encodes its reply.
        let order = handler.order;
        let handler = handler.call;
        let middleware = None;
        self.submit(
            order,
            HandlerJob { handler, call, middleware, reply_to, deadline, receipt: None },
        );
    }

    /// Replaces subject and payload by those of the call, and returns its handler and stream id.
    fn unwrap(&mut self, delivery: &mut Inbound) -> Result<(Handler, u64), HandlerError> {
        let malformed = |_| {
            HandlerError::new(ErrorCode::InvalidPayload, "malformed, see docs/internals/calls.md")
        };
        let (to, subject, payload) =
            Addressee::decode(std::mem::take(&mut delivery.payload)).map_err(malformed)?;
        if self.shared.refuses(&delivery.peer) {
            return Err(HandlerError::draining());
        }
        let bytes = payload.len();
        let max = self.payload_bytes_max;
        if bytes > max {
            let message = format!("payload of {bytes} bytes is over the limit of {max}");
            return Err(HandlerError::new(ErrorCode::PayloadTooLarge, message));
        }
        self.admit(&delivery.sender, &subject)?;
        let registry = self.shared.registry.read();
        let server = registry.served.handler(to.offer).filter(|(pattern, handler)| {
            to.incarnation == self.node.incarnation()
                && pattern.matches(subject.as_str())
                && self.may_serve(handler, subject.as_str())
        });
        let Some((_, handler)) = server else {
            return Err(HandlerError::declined(format!("no handler for {}", subject.as_str())));
        };
        delivery.subject = subject;
        delivery.payload = payload;
        Ok((handler.clone(), to.stream))
    }
}
