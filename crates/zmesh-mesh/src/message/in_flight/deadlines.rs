//! In-flight requests: which replies are expected, on which route and by which deadline.
//!
//! A request id consists of a slot and a generation, so matching a reply takes one index and one
//! comparison, and a late or duplicate reply finds a newer generation. A ticket is the caller's
//! per-request data: a channel in the node, a number in a test.
//!
//! Deadlines are kept in order. Those of completed requests are removed lazily: when they
//! come first, or in bulk when they outnumber the live ones two to one. The requests of a lost
//! link are found by scanning the slots. An index by link would slow down every request, and lost
//! links are rare.
//!
//! Pure: time is passed in as `now`, and output order depends only on the calls. Invariants: the
//! first deadline, if any, is that of an in-flight request; every ticket is returned exactly once.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use serde::Serialize;
use zmesh_base::{RequestId, Time};
use zmesh_transport::transport::Route;

/// The number of completed requests that the deadlines always tolerate, so that a few are not
/// swept constantly.
const STALE_MIN: usize = 64;

/// The table of in-flight requests. The [module documentation](self) describes its design.
#[derive(Debug)]
pub struct Requests<T> {
    slots: Vec<RequestSlot<T>>,
    /// Free slots. The most recently freed one is reused first, while it is still in the CPU cache.
    free: Vec<u32>,
    deadlines: Deadlines,
    limit: usize,
    first_generation: u32,
    counters: Counters,
}

impl<T> Requests<T> {
    /// Creates a table for up to `limit` in-flight requests. Memory grows with use, not with the
    /// limit.
    ///
    /// Generations start at `first_generation`, which may be any number. An id repeats only after
    /// 2^32 requests through one slot, which takes hours at the highest rates.
    pub fn new(limit: usize, first_generation: u32) -> Self {
        Self {
            slots: Vec::new(),
            free: Vec::new(),
            deadlines: Deadlines::default(),
            limit: limit.min(u32::MAX as usize),
            first_generation: first_generation.max(1),
            counters: Counters::default(),
        }
    }

    /// Adds a request that is sent on `route` and expects its reply before `deadline`.
    ///
    /// # Errors
    ///
    /// [`Full`] returns the ticket if the in-flight limit is reached.
    #[inline(always)]
    pub fn insert(
        &mut self,
        deadline: Time,
        route: Route,
        ticket: T,
    ) -> Result<RequestId, Full<T>> {
        if !self.has_room() {
            return Err(Full { ticket });
        }
        let Ok(index) = self.free.pop().map_or_else(|| u32::try_from(self.slots.len()), Ok) else {
            return Err(Full { ticket });
        };
        if index as usize == self.slots.len() {
            self.slots.push(RequestSlot { generation: self.first_generation, pending: None });
        }
        let slot = &mut self.slots[index as usize];
        slot.pending = Some(PendingRequest { route, ticket });
        let id = request_id(slot.generation, index);
        self.deadlines.push((deadline, id));
        Ok(id)
    }

    /// Removes a request whose reply arrived on `route`, and returns its ticket.
    ///
    /// Returns `None` if the request is not in flight, or if it was sent on another route, because
    /// one peer may not reply for another. A misrouted request stays in flight. Both cases are
    /// counted.
    #[inline(always)]
    pub fn complete(&mut self, id: RequestId, route: Route) -> Option<T> {
        match self.pending(id) {
            None => {
                self.counters.replies_late += 1;
                None
            }
            Some(pending) if pending.route != route => {
                self.counters.replies_misrouted += 1;
                None
            }
            Some(_) => self.remove(id),
        }
    }

    /// Cancels a request and returns its ticket. A reply to it counts as late.
    pub fn cancel(&mut self, id: RequestId) -> Option<T> {
        self.remove(id)
    }

    /// Removes the next expired request, earliest deadline first; `None` if there is none. A
    /// deadline equal to `now` has expired.
    pub fn poll_expired(&mut self, now: Time) -> Option<(RequestId, T)> {
        let (deadline, id) = self.deadlines.first()?;
        if deadline > now {
            return None;
        }
        self.counters.expired += 1;
        self.remove(id).map(|ticket| (id, ticket))
    }

    /// Removes all requests that were sent on a lost route, in slot order.
    ///
    /// This scans all slots, whose number is the peak number of in-flight requests.
    pub fn fail_route(&mut self, route: Route) -> Vec<(RequestId, T)> {
        let of_route =
            |slot: &RequestSlot<T>| slot.pending.as_ref().is_some_and(|p| p.route == route);
        let ids: Vec<RequestId> = (0_u32..)
            .zip(&self.slots)
            .filter(|(_, slot)| of_route(slot))
            .map(|(index, slot)| request_id(slot.generation, index))
            .collect();
        ids.into_iter().filter_map(|id| Some((id, self.remove(id)?))).collect()
    }

    /// Removes all in-flight requests, in slot order.
    pub fn drain(&mut self) -> Vec<(RequestId, T)> {
        let in_flight = |(index, slot): (u32, &RequestSlot<T>)| {
            slot.pending.is_some().then(|| request_id(slot.generation, index))
        };
        let ids: Vec<RequestId> = (0_u32..).zip(&self.slots).filter_map(in_flight).collect();
        ids.into_iter().filter_map(|id| Some((id, self.remove(id)?))).collect()
    }

    /// Whether another request may be added.
    pub fn has_room(&self) -> bool {
        self.len() < self.limit
    }

    /// The earliest deadline of a request in flight.
    pub fn next_deadline(&self) -> Option<Time> {
        self.deadlines.first().map(|(deadline, _)| deadline)
    }

    /// The route on which an in-flight request was sent.
    pub fn route(&self, id: RequestId) -> Option<Route> {
        self.pending(id).map(|pending| pending.route)
    }

    /// The requests in flight with their deadlines and tickets.
    pub fn iter(&self) -> impl Iterator<Item = (RequestId, Time, &T)> {
        let deadlines = self.deadlines.iter();
        deadlines.filter_map(|(at, id)| Some((id, at, &self.pending(id)?.ticket)))
    }

    /// How many requests are in flight.
    pub fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Whether no request is in flight.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The cumulative counters.
    pub fn counters(&self) -> Counters {
        self.counters
    }

    fn pending(&self, id: RequestId) -> Option<&PendingRequest<T>> {
        let (generation, index) = parts(id);
        let slot = self.slots.get(index as usize)?;
        if slot.generation == generation { slot.pending.as_ref() } else { None }
    }

    #[inline(always)]
    fn remove(&mut self, id: RequestId) -> Option<T> {
        let (generation, index) = parts(id);
        let slot = self.slots.get_mut(index as usize)?;
        if slot.generation != generation {
            return None;
        }
        let pending = slot.pending.take()?;
        // Skip generation 0, so that no id equals `RequestId::NONE`.
        slot.generation = slot.generation.wrapping_add(1).max(1);
        self.free.push(index);
        self.sweep_deadlines();
        Some(pending.ticket)
    }

    #[inline(always)]
    fn sweep_deadlines(&mut self) {
        let is_live = |id| is_in_flight(&self.slots, id);
        if self.deadlines.len() > 3 * self.len() + STALE_MIN {
            self.deadlines.retain(is_live);
        }
        self.deadlines.skip_to(is_live);
    }
}

/// A priority queue. Requests with the same timeout are in order already, and bypass the heap.
#[derive(Debug, Default)]
struct Deadlines {
    in_order: VecDeque<(Time, RequestId)>,
    others: BinaryHeap<Reverse<(Time, RequestId)>>,
}

impl Deadlines {
    #[inline]
    fn push(&mut self, deadline: (Time, RequestId)) {
        if self.in_order.back().is_none_or(|last| *last < deadline) {
            self.in_order.push_back(deadline);
        } else {
            self.others.push(Reverse(deadline));
        }
    }

    #[inline]
    fn first(&self) -> Option<(Time, RequestId)> {
        let other = self.others.peek().map(|Reverse(other)| other);
        self.in_order.front().into_iter().chain(other).min().copied()
    }

    fn iter(&self) -> impl Iterator<Item = (Time, RequestId)> {
        self.in_order.iter().chain(self.others.iter().map(|Reverse(other)| other)).copied()
    }

    #[inline]
    fn len(&self) -> usize {
        self.in_order.len() + self.others.len()
    }

    fn retain(&mut self, keeps: impl Fn(RequestId) -> bool) {
        self.in_order.retain(|(_, id)| keeps(*id));
        self.others.retain(|Reverse((_, id))| keeps(*id));
    }

    /// Removes the first deadlines of both kinds, up to one that is kept.
    #[inline]
    fn skip_to(&mut self, keeps: impl Fn(RequestId) -> bool) {
        while self.in_order.front().is_some_and(|(_, id)| !keeps(*id)) {
            self.in_order.pop_front();
        }
        while self.others.peek().is_some_and(|Reverse((_, id))| !keeps(*id)) {
            self.others.pop();
        }
    }
}

/// The in-flight limit is reached. Nothing was added.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("too many requests are in flight")]
pub struct Full<T> {
    /// The ticket of the request that was not added.
    pub ticket: T,
}

/// Cumulative counters of [`Requests`].
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize)]
pub struct Counters {
    /// Requests that expired before their reply arrived.
    pub expired: u64,
    /// Replies to requests that were not in flight: late, duplicate or forged.
    pub replies_late: u64,
    /// Replies from a different peer than the request was sent to.
    pub replies_misrouted: u64,
}

#[derive(Debug)]
struct RequestSlot<T> {
    /// Incremented when a request leaves the slot, so that an id never matches a later request.
    generation: u32,
    pending: Option<PendingRequest<T>>,
}

#[derive(Debug)]
struct PendingRequest<T> {
    route: Route,
    ticket: T,
}

fn request_id(generation: u32, index: u32) -> RequestId {
    RequestId(u64::from(generation) << 32 | u64::from(index))
}

/// Generation and slot of an id.
fn parts(id: RequestId) -> (u32, u32) {
    let [a, b, c, d, e, f, g, h] = id.0.to_be_bytes();
    (u32::from_be_bytes([a, b, c, d]), u32::from_be_bytes([e, f, g, h]))
}

/// Whether the request `id` is in flight. Comparing generations is enough, because a free slot
/// already has its next generation, which no issued id uses.
fn is_in_flight<T>(slots: &[RequestSlot<T>], id: RequestId) -> bool {
    let (generation, index) = parts(id);
    slots.get(index as usize).is_some_and(|slot| slot.generation == generation)
}

#[cfg(test)]
mod tests;
