//! Charges the backlog of a subscription to the node's memory budget.
//!
//! Memory is reserved in steps, so that most messages do not touch the budget. Pure.

use crate::memory::{Budget, Priority, Reservation};

/// The size of a step, and of the backlog that every subscription may have without a reservation.
const STEP_BYTES: usize = 8 * 1024;

/// The memory reserved for one subscription. The default has no limit.
#[derive(Debug, Default)]
pub(super) struct Allowance(Option<Reservation>);

impl Allowance {
    pub(super) fn new(budget: Option<&Budget>) -> Self {
        Self(budget.and_then(|budget| budget.try_reserve(0, Priority::Subscription).ok()))
    }

    /// Adjusts the reservation to a backlog of `bytes`, and returns whether it covers them.
    pub(super) fn cover(&mut self, bytes: usize) -> bool {
        let Some(reservation) = &mut self.0 else { return true };
        let needed = bytes / STEP_BYTES * STEP_BYTES;
        if needed <= reservation.bytes() {
            reservation.shrink_to(needed);
            return true;
        }
        reservation.try_grow(needed - reservation.bytes()).is_ok()
    }
}
