//! The records that an ordered consumer group has finished behind a consumer's back.
//!
//! The next job of the key may then commit, and the late transaction of that consumer must not run
//! after it. Each transaction carries the [count](JobCheck::revocations) as of its delivery.
//!
//! Pure and deterministic.

use super::group::GroupState;
use super::table::JobCheck;
use super::{Groups, Refusal};

impl GroupState {
    pub(super) fn count_revocations(&self) -> Option<u64> {
        let count = self
            .revocations
            .acked
            .saturating_add(self.counts.dropped.wrapping_add(self.counts.skipped));
        self.policy.ordered_by_key.then_some(count)
    }
}

impl Groups {
    pub(crate) fn check_job(&self, name: &str, offset: u64) -> Result<JobCheck, Refusal> {
        let group = self.groups.get(name).ok_or(Refusal::NoGroup)?;
        let order = group.order.as_ref().filter(|_| group.policy.ordered_by_key);
        let is_finished = order.is_some_and(|order| {
            offset < group.next && group.last_delivery(offset).is_none() && !order.may_hold(offset)
        });
        Ok(JobCheck { is_finished, revocations: group.count_revocations() })
    }
}
