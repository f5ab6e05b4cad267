//! What an operator changes in a consumer group that is in use: its options and its position.
//!
//! Pure and deterministic.

use super::group::{DeliveryHistory, GroupState};
use super::order::KeyOrder;
use super::{Bounds, GroupOptions, GroupPolicy, Refusal};

impl GroupState {
    /// Replaces the options and the backoff. Running timers keep their times. A limit that is
    /// exceeded already only stops further deliveries.
    pub(super) fn configure(
        &mut self,
        options: GroupOptions,
        policy: GroupPolicy,
    ) -> Result<(), Refusal> {
        if policy.ordered_by_key != self.policy.ordered_by_key {
            return Err(Refusal::Differs);
        }
        let is_lowered = options.tries_max < self.options.tries_max;
        self.options = options;
        self.policy = policy;
        // Every record that waits keeps one attempt, so that a change buries none.
        let cap = |tried: &mut DeliveryHistory, max: u32| tried.tries = tried.tries.min(max);
        if is_lowered {
            self.available.change_all(|it| cap(it, options.tries_max - 1));
            self.delayed.change_all(|it| cap(&mut it.tried, options.tries_max - 1));
            self.dead.change_all(|it| cap(it, options.tries_max));
            self.in_flight.values_mut().for_each(|it| cap(&mut it.tried, options.tries_max));
        }
        Ok(())
    }

    /// The consumer group as it continues at `next`, with the dead letters before that.
    ///
    /// The store remembers processed jobs by id, so a new one lets them run again. It also makes
    /// all earlier deliveries stale.
    pub(super) fn moved(&self, id: u64, next: u64, bounds: Bounds) -> Self {
        let mut moved = Self::new(id, self.options, self.policy, next);
        moved.dead = self.dead.range(..next).map(|(offset, tried)| (*offset, *tried)).collect();
        moved.failures = self.failures.range(..next).map(|(at, it)| (*at, it.clone())).collect();
        moved.ahead = self.ahead;
        moved.notes = self.notes.as_ref().map(|notes| notes.moved(&moved.dead).into());
        let placed = || KeyOrder::placed(moved.dead.keys().copied(), Vec::new(), &[]);
        moved.order = self.policy.ordered_by_key.then(placed);
        moved.job_policy = self.job_policy.clone();
        self.dead.range(next..).for_each(|(offset, _)| moved.forget_death(*offset));
        if self.key_turns.is_some() {
            moved.start_key_turns();
        }
        moved.deliveries = self.deliveries;
        moved.counts = self.counts;
        let [before, after] = [self, &moved].map(|it| it.status("", bounds).lag);
        moved.add_skipped(before.saturating_sub(after));
        moved.selection = self.selection.as_ref().map(|it| it.moved(next));
        moved
    }
}

#[cfg(test)]
mod tests {
    use super::super::Groups;
    use super::super::machine::GroupContext;
    use super::super::table::{
        ConfigureGroup, ConsumerCommand, FetchRecords, JoinGroup, PauseGroup,
    };
    use super::*;

    #[test]
    fn snapshot_keeps_lowered_limits_a_pause_and_deleted_names() {
        let group = || "g".to_owned();
        let mut groups = Groups::new();
        let options =
            GroupOptions { pending_max: 1, member_pending_max: 1, ..GroupOptions::default() };
        let policy = GroupPolicy::default();
        let commands = [
            ConsumerCommand::JoinGroup(JoinGroup { group: group(), name: "w".to_owned() }),
            ConsumerCommand::FetchRecords(FetchRecords { group: group(), member: 1, max: 5 }),
            ConsumerCommand::ConfigureGroup(ConfigureGroup { group: group(), options, policy }),
            ConsumerCommand::PauseGroup(PauseGroup { group: group(), is_paused: true }),
        ];
        for (index, command) in (1..).zip(&commands) {
            let bounds = Bounds { first: 0, next: 9 };
            let context = GroupContext {
                index,
                bounds,
                now: Some(index),
                counts_revocations: true,
                counts_gaps: true,
                has_queues: true,
                rows: None,
            };
            groups.apply_in(context, command, &mut Vec::new()).unwrap();
        }
        groups.note_deleted("old");
        assert_eq!((groups.population(), groups.paused()), ((1, 5), vec![group()]));
        assert_eq!(Groups::decode(&groups.encode()).unwrap(), groups);
    }
}
