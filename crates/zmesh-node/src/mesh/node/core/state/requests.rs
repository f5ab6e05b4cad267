//! The requests that a node has in flight.
//!
//! Pure. Invariant: a request counts towards its peer's load exactly while it is in the table.

use std::time::Duration;

use zmesh_base::SmallSet;

use crate::id::{NodeId, RequestId};
use crate::node::core::message::LOOPBACK;
use crate::node::peers::Peers;
use crate::protocol::requests::{Counters, Requests};
use crate::time::Time;
use crate::transport::Route;

/// The requests in flight. `T` identifies the caller.
pub(crate) struct RequestTable<T> {
    /// This node's name.
    own: NodeId,
    requests: Requests<OpenRequest<T>>,
    /// The load of this node itself, which is not in the peer table.
    loopback_count: usize,
}

/// A caller that waits for a reply, and the details needed to report an error.
pub(crate) struct OpenRequest<T> {
    pub(crate) caller: T,
    pub(crate) peer: NodeId,
    pub(crate) timeout: Duration,
}

impl<T> RequestTable<T> {
    pub(crate) fn new(own: NodeId, in_flight_max: usize, first_generation: u32) -> Self {
        Self { own, requests: Requests::new(in_flight_max, first_generation), loopback_count: 0 }
    }

    /// Adds a request that is about to be sent on `route`, or returns it if the table is full.
    #[inline]
    pub(crate) fn start(
        &mut self,
        now: Time,
        route: Route,
        request: OpenRequest<T>,
        peers: &mut Peers,
    ) -> Result<RequestId, OpenRequest<T>> {
        if route == LOOPBACK {
            self.loopback_count += 1;
        } else {
            peers.request_started(&request.peer);
        }
        let inserted = self.requests.insert(now + request.timeout, route, request);
        inserted.map_err(|full| self.ended(full.ticket, peers))
    }

    /// Removes the request that a reply on `route` answers.
    #[inline]
    pub(crate) fn complete(
        &mut self,
        id: RequestId,
        route: Route,
        peers: &mut Peers,
    ) -> Option<OpenRequest<T>> {
        let request = self.requests.complete(id, route)?;
        Some(self.ended(request, peers))
    }

    /// Removes a request; a reply to it counts as late.
    pub(crate) fn cancel(&mut self, id: RequestId, peers: &mut Peers) -> Option<OpenRequest<T>> {
        let request = self.requests.cancel(id)?;
        Some(self.ended(request, peers))
    }

    /// Removes the next request whose deadline has passed.
    pub(crate) fn poll_expired(&mut self, now: Time, peers: &mut Peers) -> Option<OpenRequest<T>> {
        let (_, request) = self.requests.poll_expired(now)?;
        Some(self.ended(request, peers))
    }

    /// Removes the requests that were sent on a lost route.
    pub(crate) fn fail_route(&mut self, route: Route, peers: &mut Peers) -> Vec<OpenRequest<T>> {
        let lost = self.requests.fail_route(route);
        lost.into_iter().map(|(_, request)| self.ended(request, peers)).collect()
    }

    /// Removes all requests.
    pub(crate) fn drain(&mut self, peers: &mut Peers) -> Vec<OpenRequest<T>> {
        let all = self.requests.drain();
        all.into_iter().map(|(_, request)| self.ended(request, peers)).collect()
    }

    #[inline]
    fn ended(&mut self, request: OpenRequest<T>, peers: &mut Peers) -> OpenRequest<T> {
        if request.peer == self.own {
            debug_assert!(self.loopback_count > 0, "the request was counted when it started");
            self.loopback_count = self.loopback_count.saturating_sub(1);
        } else {
            peers.request_ended(&request.peer);
        }
        request
    }

    pub(crate) fn has_capacity(&self) -> bool {
        self.requests.has_room()
    }

    /// All requests, each with its recipient, its send time and its ticket.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (RequestId, &NodeId, Time, &T)> {
        self.requests.iter().map(|(id, deadline, request)| {
            let sent = Time::from_start(deadline.since_start().saturating_sub(request.timeout));
            (id, &request.peer, sent, &request.caller)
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

    pub(crate) fn loopback_count(&self) -> usize {
        self.loopback_count
    }

    pub(crate) fn counters(&self) -> Counters {
        self.requests.counters()
    }
}
