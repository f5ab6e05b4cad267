//! The requests that a node has in flight: its own, and those that it forwards for others.
//!
//! Pure. Invariant: a request counts towards the limits of forwarding exactly while it is in the table.

pub mod deadlines;

use std::collections::BTreeMap;
use std::time::Duration;

use zmesh_base::limit::{FORWARDED_REQUESTS, LINK_FORWARDED_REQUESTS};
use zmesh_base::{NodeId, RequestId, SmallSet, Time};
use zmesh_transport::transport::Route;

use self::deadlines::{Counters, Requests};
use super::ReplyTo;
use crate::peers::PeerLoad;

/// The requests in flight. `T` identifies a local caller.
pub(crate) struct RequestTable<T> {
    requests: Requests<OpenRequest<T>>,
    /// Maps the inbound route and id of each forwarded request to its id in this table.
    forwarded: BTreeMap<Route, BTreeMap<RequestId, RequestId>>,
    forwarded_count: usize,
    /// The load of this node itself, which is not in the peer table.
    pub(crate) own_load: PeerLoad,
}

/// A caller that waits for a reply, and the details needed to report an error.
pub(crate) struct OpenRequest<T> {
    pub(crate) caller: RequestOrigin<T>,
    pub(crate) peer: NodeId,
    pub(crate) timeout: Duration,
    pub(crate) _load: PeerLoad,
}

/// Who waits for the reply to a request.
pub(crate) enum RequestOrigin<T> {
    /// A caller on this node.
    Local(T),
    /// Another node, whose request was forwarded.
    Remote(ReplyTo),
}

impl<T> RequestTable<T> {
    pub(crate) fn new(in_flight_max: usize, first_generation: u32) -> Self {
        Self {
            requests: Requests::new(in_flight_max, first_generation),
            forwarded: BTreeMap::new(),
            forwarded_count: 0,
            own_load: PeerLoad::default(),
        }
    }

    /// Adds a request that is about to be sent on `route`, or returns it if the table is full.
    #[inline(always)]
    pub(crate) fn start(
        &mut self,
        now: Time,
        route: Route,
        request: OpenRequest<T>,
    ) -> Result<RequestId, OpenRequest<T>> {
        let reply_to = match request.caller {
            RequestOrigin::Local(_) => None,
            RequestOrigin::Remote(to) => Some(to),
        };
        let inserted = self.requests.insert(now + request.timeout, route, request);
        let id = inserted.map_err(|full| self.ended(full.ticket))?;
        if let Some(to) = reply_to {
            let former = self.forwarded.entry(to.route).or_default().insert(to.request, id);
            // The sender chooses the id, and may repeat one.
            self.forwarded_count += usize::from(former.is_none());
        }
        Ok(id)
    }

    /// Removes the request that a reply on `route` answers.
    #[inline]
    pub(crate) fn complete(&mut self, id: RequestId, route: Route) -> Option<OpenRequest<T>> {
        let request = self.requests.complete(id, route)?;
        Some(self.ended(request))
    }

    /// Removes a request; a reply to it counts as late.
    pub(crate) fn cancel(&mut self, id: RequestId) -> Option<OpenRequest<T>> {
        let request = self.requests.cancel(id)?;
        Some(self.ended(request))
    }

    /// Removes the next request whose deadline has passed.
    pub(crate) fn poll_expired(&mut self, now: Time) -> Option<OpenRequest<T>> {
        let (_, request) = self.requests.poll_expired(now)?;
        Some(self.ended(request))
    }

    /// Removes the requests that were sent on a lost route.
    pub(crate) fn fail_route(&mut self, route: Route) -> Vec<OpenRequest<T>> {
        let lost = self.requests.fail_route(route);
        lost.into_iter().map(|(_, request)| self.ended(request)).collect()
    }

    /// Removes all requests.
    pub(crate) fn drain(&mut self) -> Vec<OpenRequest<T>> {
        let all = self.requests.drain();
        all.into_iter().map(|(_, request)| self.ended(request)).collect()
    }

    #[inline(always)]
    fn ended(&mut self, request: OpenRequest<T>) -> OpenRequest<T> {
        if let RequestOrigin::Remote(to) = request.caller
            && let Some(of_link) = self.forwarded.get_mut(&to.route)
            && of_link.remove(&to.request).is_some()
        {
            self.forwarded_count -= 1;
            if of_link.is_empty() {
                self.forwarded.remove(&to.route);
            }
        }
        request
    }

    pub(crate) fn has_capacity(&self) -> bool {
        self.requests.has_room()
    }

    /// Whether another request that arrived on `inbound` may be forwarded.
    pub(crate) fn may_forward_from(&self, inbound: Route) -> bool {
        let of_link = self.forwarded.get(&inbound).map_or(0, BTreeMap::len);
        of_link < LINK_FORWARDED_REQUESTS && self.forwarded_count < FORWARDED_REQUESTS
    }

    /// The id under which a request that arrived on `inbound` was forwarded.
    pub(crate) fn forwarded_as(&self, inbound: Route, id: RequestId) -> Option<RequestId> {
        self.forwarded.get(&inbound)?.get(&id).copied()
    }

    /// The ids under which the requests that arrived on `inbound` were forwarded.
    pub(crate) fn forwarded_from(&self, inbound: Route) -> Vec<RequestId> {
        self.forwarded.get(&inbound).into_iter().flat_map(BTreeMap::values).copied().collect()
    }

    /// This node's own requests, each with its recipient, its send time and its ticket.
    pub(crate) fn local(&self) -> impl Iterator<Item = (RequestId, &NodeId, Time, &T)> {
        self.requests.iter().filter_map(|(id, deadline, request)| {
            let RequestOrigin::Local(ticket) = &request.caller else { return None };
            let sent = Time::from_start(deadline.since_start().saturating_sub(request.timeout));
            Some((id, &request.peer, sent, ticket))
        })
    }

    /// The route on which a request was sent.
    pub(crate) fn route(&self, id: RequestId) -> Option<Route> {
        self.requests.route(id)
    }

    /// The routes on which a reply is awaited.
    pub(crate) fn routes(&self) -> SmallSet<Route> {
        self.requests.iter().filter_map(|(id, ..)| self.route(id)).collect()
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.requests.next_deadline()
    }

    pub(crate) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(crate) fn forwarded_count(&self) -> usize {
        self.forwarded_count
    }

    pub(crate) fn counters(&self) -> Counters {
        self.requests.counters()
    }
}
