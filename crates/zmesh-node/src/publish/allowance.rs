//! Charges the backlog of a subscription to the node's memory budget.
//!
//! Memory is reserved in steps, so that most messages do not touch the budget. A backlog that
//! exceeds the share of subscriptions borrows from that of replies, while half of it stays free.
//! Pure.

use zmesh_base::memory::{Budget, Priority, Reservation};

/// The size of a step, and of the backlog that every subscription may have without a reservation.
const STEP_BYTES: usize = 8 * 1024;

/// The memory reserved for one subscription. The default has no limit.
#[derive(Debug, Default)]
pub(super) struct Allowance(Option<Reserved>);

#[derive(Debug)]
struct Reserved {
    budget: Budget,
    own: Reservation,
    borrowed: Reservation,
}

impl Allowance {
    pub(super) fn new(budget: Option<&Budget>) -> Self {
        Self(budget.and_then(|budget| {
            let own = budget.try_reserve(0, Priority::Subscription).ok()?;
            let borrowed = budget.try_reserve(0, Priority::Reply).ok()?;
            Some(Reserved { budget: budget.clone(), own, borrowed })
        }))
    }

    /// Adjusts the reservation to a backlog of `bytes`, and returns whether it covers them.
    pub(super) fn cover(&mut self, bytes: usize) -> bool {
        let Some(Reserved { budget, own, borrowed }) = &mut self.0 else { return true };
        let needed = bytes / STEP_BYTES * STEP_BYTES;
        let held = own.bytes() + borrowed.bytes();
        if needed <= held {
            own.shrink_to(needed);
            borrowed.shrink_to(needed - own.bytes());
            return true;
        }
        let missing = needed - held;
        let is_full = budget.usage(Priority::Subscription).used + missing
            > budget.largest(Priority::Subscription);
        let replies = budget.usage(Priority::Reply);
        let may_borrow = is_full && replies.used + missing <= replies.limit / 2;
        if may_borrow { borrowed } else { own }.try_grow(missing).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// The budget is that of a member with `--memory-max 256MiB`.
    #[test]
    fn small_node_lets_a_subscriber_lag_by_32_mib_and_keeps_memory_for_replies() {
        let budget = Budget::new(90 * MIB);
        let mut allowance = Allowance::new(Some(&budget));
        let covered = (1..90).take_while(|mib| allowance.cover(mib * MIB)).count();
        assert!(covered > 32, "{covered} MiB");
        assert!(budget.try_reserve(9 * MIB, Priority::Reply).is_ok());
        assert!(allowance.cover(MIB));
        assert_eq!(budget.usage(Priority::Reply).used, 0);
    }
}
