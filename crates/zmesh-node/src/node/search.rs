//! Shell: Finds one of several nodes that takes a request.
//!
//! A request that had no effect where it was sent first goes to the next node that matches, as long as there is
//! time. One whose effect is unknown is never sent again.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::body::Body;
use super::error::RequestError;
use super::route::{Choice, Filter};
use super::shared::{InFlight, Shared, Ticket};
use crate::error::ErrorCode;
use crate::id::NodeId;
use crate::protocol::handlers::Verb;
use crate::time::Time;

/// A request to any of those that match.
pub(super) struct Search {
    pub(super) filter: Filter,
    pub(super) choice: Choice,
    pub(super) subject: Box<str>,
    pub(super) body: Body,
    pub(super) system: bool,
    pub(super) timeout: Duration,
    pub(super) deadline: Time,
    /// Who was asked, the last one included.
    pub(super) tried: Vec<NodeId>,
}

impl Search {
    /// Sends the request to the next one.
    pub(super) fn send(&mut self, shared: &Arc<Shared>) -> Result<InFlight, RequestError> {
        let (filter, choice) = (&self.filter, &self.choice);
        let with_self = shared.counts(filter, Some(choice), Verb::Request, &self.subject);
        let message = self.body.message(&self.subject, self.system);
        let tried = &mut self.tried;
        let sent = shared.with(|core, now| {
            let mut refused = match core.is_stopped() {
                true => RequestError::Stopped,
                false => RequestError::NoNodesMatchFilter,
            };
            while let Some(node) = core.choose(now, filter, choice, tried, with_self) {
                let (caller, receiver) = oneshot::channel();
                let (ticket, left) = (Ticket::Caller(caller), self.deadline.saturating_since(now));
                let sent = core.request(now, node.as_str(), message, left, ticket);
                tried.push(node);
                match sent {
                    Ok(request) => return Ok((request, receiver)),
                    Err((_, error)) if others_may_take(&error) => refused = error,
                    Err((_, error)) => return Err(error),
                }
            }
            Err(refused)
        });
        let (request, receiver) = sent?;
        Ok(InFlight { shared: Arc::clone(shared), request, receiver })
    }

    /// What follows from an error: the same request to another node, or the error for the caller.
    pub(super) fn go_on(
        &mut self,
        shared: &Arc<Shared>,
        error: RequestError,
    ) -> Result<InFlight, RequestError> {
        if let RequestError::Timeout { peer, .. } = error {
            // The last one had only what was left.
            return Err(RequestError::Timeout { peer, after: self.timeout });
        }
        if !others_may_take(&error) || self.deadline <= shared.clock.now() {
            return Err(error);
        }
        let nobody_is_left = |next: &RequestError| *next == RequestError::NoNodesMatchFilter;
        self.send(shared).map_err(|next| if nobody_is_left(&next) { error } else { next })
    }
}

/// Whether a request that failed like this had no effect, for a reason that others need not have.
fn others_may_take(error: &RequestError) -> bool {
    if let RequestError::Handler { code, .. } = error {
        let busy = matches!(code, ErrorCode::Busy | ErrorCode::WouldBlock);
        let absent = matches!(code, ErrorCode::ProtocolNotReady | ErrorCode::ShuttingDown);
        return busy || absent || *code == ErrorCode::NoHandler;
    }
    let unsent = matches!(error, RequestError::Full { .. } | RequestError::NotConnected { .. });
    unsent || matches!(error, RequestError::NoHeaders { .. } | RequestError::NoPeer { .. })
}
