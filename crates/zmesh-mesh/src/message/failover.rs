//! Shell: Failover for a request to any one of several nodes.
//!
//! A request that had no effect is sent to the next matching node, until its deadline. A request
//! whose effect is unknown is never sent again.

use std::sync::Arc;
use std::time::Duration;

use smol_str::SmolStr;
use tokio::sync::oneshot;
use zmesh_base::error::ErrorCode;
use zmesh_base::{NodeId, Time};
use zmesh_protocol::pattern::Verb;

use super::body::MessageBody;
use super::peer_choice::{Choice, Filter};
use crate::error::RequestError;
use crate::shared::{InFlight, Shared, Ticket};

/// A request to any matching node.
pub(super) struct Failover {
    pub(super) filter: Filter,
    pub(super) choice: Choice,
    pub(super) subject: SmolStr,
    pub(super) body: MessageBody,
    pub(super) system: bool,
    pub(super) timeout: Duration,
    pub(super) deadline: Time,
    /// The nodes tried so far, including the current one.
    pub(super) tried: Vec<NodeId>,
}

impl Failover {
    /// Sends the request to the next candidate.
    pub(super) fn send(&mut self, shared: &Arc<Shared>) -> Result<InFlight, RequestError> {
        let filter = &self.filter;
        let choice = &self.choice;
        let with_self = shared.counts(filter, Some(choice), Verb::Request, &self.subject);
        let message = self.body.message(&self.subject, self.system);
        let tried = &mut self.tried;
        let sent = shared.send(|core, now| {
            let mut refused = if core.is_stopped() {
                RequestError::Stopped
            } else {
                RequestError::NoNodesMatchFilter
            };
            while let Some(node) =
                core.choose(now, filter, message.subject, choice, tried, with_self)
            {
                let (caller, receiver) = oneshot::channel();
                let ticket = Ticket::Caller(caller);
                let left = self.deadline.saturating_since(now);
                let sent = core.request(now, node.as_str(), message, left, ticket);
                tried.push(node);
                match sent {
                    Ok(request) => return Ok((request, receiver)),
                    Err((_, error)) if may_fail_over(&error) => refused = error,
                    Err((_, error)) => return Err(error),
                }
            }
            Err(refused)
        });
        let (request, receiver) = sent?;
        Ok(InFlight { shared: Arc::clone(shared), request, receiver })
    }

    /// Handles an error: resends the request to another node, or returns the error for the caller.
    pub(super) fn retry(
        &mut self,
        shared: &Arc<Shared>,
        error: RequestError,
    ) -> Result<InFlight, RequestError> {
        if let RequestError::Timeout { peer, .. } = error {
            // The last attempt had only the remaining time. Report the caller's original timeout
            // instead.
            return Err(RequestError::Timeout { peer, after: self.timeout });
        }
        if !may_fail_over(&error) || self.deadline <= shared.clock.now() {
            return Err(error);
        }
        match self.send(shared) {
            // No node is left to try. The last one's error says more than that.
            Err(RequestError::NoNodesMatchFilter) => Err(error),
            sent => sent,
        }
    }
}

/// Whether a request with this error had no effect, and another node might accept it.
pub(crate) fn may_fail_over(error: &RequestError) -> bool {
    if let RequestError::Handler { code, .. } = error {
        let busy = matches!(code, ErrorCode::Busy | ErrorCode::WouldBlock);
        let absent = matches!(code, ErrorCode::ProtocolNotReady | ErrorCode::ShuttingDown);
        return busy || absent || *code == ErrorCode::NoHandler;
    }
    matches!(
        error,
        RequestError::Full { .. } | RequestError::NoPeer { .. } | RequestError::NotConnected { .. }
    )
}
