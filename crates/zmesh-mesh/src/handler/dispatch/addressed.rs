//! Unwraps the calls that address a server by id, and treats them as application requests.

use zmesh_base::error::ErrorCode;
use zmesh_protocol::pattern::Verb;

use super::job::{Callee, HandlerJob};
use super::{Dispatcher, may_serve};
use crate::call::served::Addressee;
use crate::error::HandlerError;
use crate::handler::Call;
use crate::handler::registry::Handler;
use crate::message::Inbound;

impl Dispatcher {
    pub(super) fn deliver_addressed(&mut self, mut delivery: Inbound) {
        let reply_to = delivery.reply_to();
        let (handler, stream) = match self.unwrap(&mut delivery) {
            Ok(found) => found,
            Err(error) => return self.answer_with(reply_to, Err(error)),
        };
        if handler.needs > delivery.sender.role() {
            return self.answer_with(reply_to, Err(self.role_error(&delivery)));
        }
        let mut call = Call::new(&self.node, &mut self.origin, Verb::Request, delivery);
        call.peer.stream = Some(stream);
        // The handler applies the middleware itself, before it encodes its reply.
        let callee = Callee { handler: handler.call, middleware: None };
        self.starter.submit(handler.order, &callee, HandlerJob { call, receipt: None });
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
        let max = self.node.payload_bytes_max();
        if bytes > max {
            let message = format!("payload of {bytes} bytes is over the limit of {max}");
            return Err(HandlerError::new(ErrorCode::PayloadTooLarge, message));
        }
        self.admit(&delivery.sender, &subject)?;
        let registry = self.shared.registry.read();
        let server = registry.served.handler(to.offer).filter(|(pattern, handler)| {
            to.incarnation == self.node.incarnation()
                && pattern.matches(subject.as_str())
                && may_serve(&self.shared, &self.policy, handler, subject.as_str())
        });
        let Some((_, handler)) = server else {
            return Err(HandlerError::declined(format!("no handler for {}", subject.as_str())));
        };
        delivery.subject = subject;
        delivery.payload = payload;
        Ok((handler.clone(), to.stream))
    }
}
