//! What the core knows about requests that are not answered, and their early timeout.

use super::{Caller, Core};
use crate::id::{NodeId, RequestId};
use crate::node::error::RequestError;
use crate::time::Time;

impl<T> Core<T> {
    /// This node's requests in flight, each with its recipient, its send time and its ticket.
    pub(crate) fn own_requests(&self) -> impl Iterator<Item = (RequestId, &NodeId, Time, &T)> {
        self.requests.iter().filter_map(|(id, deadline, waiting)| {
            let Caller::Local(ticket) = &waiting.caller else { return None };
            let sent = Time::from_start(deadline.since_start().saturating_sub(waiting.timeout));
            Some((id, &waiting.peer, sent, ticket))
        })
    }

    /// When anything last arrived on the link that carries the requests to `peer`.
    pub(crate) fn heard(&self, peer: &NodeId) -> Time {
        let link = self.peers.route(peer.as_str()).and_then(|(_, route)| self.queues.peek(route));
        link.map_or(Time::ZERO, |link| link.heard)
    }

    /// Times out a request before its deadline.
    pub(crate) fn abandon(&mut self, now: Time, request: RequestId, sent: Time) {
        if let Some(waiting) = self.requests.cancel(request) {
            let error = RequestError::Timeout { peer: waiting.peer.clone(), after: now - sent };
            self.resolve(waiting, Err(error));
        }
    }
}
