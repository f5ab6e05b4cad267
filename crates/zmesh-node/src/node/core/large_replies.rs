//! Charges large replies to the memory budget until the transport has written them.
//!
//! A send queue stops counting a message when the transport takes it, so without this, every peer
//! that does not read would hold a large reply of its own. Pure.

use bytes::Bytes;

use super::Core;
use super::loopback::LOOPBACK;
use crate::memory::{Budget, Priority, SMALL_BYTES_MAX};
use crate::node::memory::HEADROOM_BYTES;
use crate::transport::Route;

impl<T> Core<T> {
    /// Sets the budget that large replies are charged to.
    pub(crate) fn charge_replies_to(&mut self, budget: Option<Budget>) {
        self.reply_budget = budget;
    }

    /// Whether a large reply can be queued on `route`, with space left for other traffic.
    pub(crate) fn has_capacity_for_reply(&self, route: Route, bytes: usize) -> bool {
        let bytes = bytes + bytes.min(HEADROOM_BYTES);
        let is_free = |budget: &Budget| {
            budget.usage(Priority::Reply).used + bytes <= budget.largest(Priority::Reply)
        };
        route == LOOPBACK
            || self.queues.has_capacity(route, bytes, self.settings.queue)
                && self.reply_budget.as_ref().is_none_or(is_free)
    }

    /// Attaches a reservation to a large reply. If none is free, the reply is sent all the same,
    /// because its handler has run.
    pub(super) fn charged(&self, reply: Bytes) -> Bytes {
        let budget = self.reply_budget.as_ref().filter(|_| reply.len() > SMALL_BYTES_MAX);
        match budget.map(|budget| budget.try_reserve(reply.len(), Priority::Reply)) {
            Some(Ok(reservation)) => reservation.attach(reply),
            Some(Err(_)) | None => reply,
        }
    }
}
