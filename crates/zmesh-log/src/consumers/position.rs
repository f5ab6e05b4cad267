//! Converts between the state of a consumer group and its [position](GroupPosition).
//!
//! Pure and deterministic.

use std::ops::Bound;

use super::group::{DeliveryHistory, GroupState};
use super::order::KeyOrder;
use super::{Bounds, Groups, PENDING_MAX};
use crate::position::GroupPosition;

impl Groups {
    /// The position of the first consumer group whose name follows `after`, in a topic that ends at `end`.
    pub(crate) fn position_after(&self, after: &str, end: u64) -> Option<GroupPosition> {
        let later = (Bound::Excluded(after), Bound::Unbounded);
        let (name, group) = self.groups.range::<str, _>(later).next()?;
        let GroupState { options, policy, repeats: finished, .. } = **group;
        let alive =
            group.in_flight.keys().chain(group.available.keys()).chain(group.delayed.keys());
        let (mut open, keys) = match &group.order {
            Some(order) => {
                order.backlogs(alive.copied(), |offset| group.dead.contains_key(&offset))
            }
            None => (alive.copied().collect(), Vec::new()),
        };
        // If a backlog does not fit into the open offsets, the copy delivers all from its start.
        let mut backlog = group.selection.iter().flat_map(|it| &it.backlog).copied();
        let room = (PENDING_MAX as usize).saturating_sub(open.len() + group.dead.len());
        open.extend(backlog.by_ref().take(room));
        let mut next = backlog.next().unwrap_or_else(|| group.unread(end));
        open.sort_unstable();
        let name = name.clone();
        let mut dead = group.dead_letters(0, usize::MAX);
        // The same goes for more unfinished records than a position has room for.
        let most = 2 * PENDING_MAX as usize;
        if group.order.is_none() && open.len() + dead.len() > most {
            let mut all = Vec::from_iter(open.iter().chain(group.dead.keys()).copied());
            next = next.min(*all.select_nth_unstable(most).1);
            open.retain(|offset| *offset < next);
            dead.retain(|letter| letter.offset < next);
        }
        Some(GroupPosition { name, options, policy, next, open, dead, keys, finished })
    }

    /// Creates or replaces a consumer group without consumers, and so without timers, at a position
    /// from another cluster. A replaced one keeps its id, and thereby what the store knows about it.
    /// Returns false if the topic has too many.
    pub(crate) fn place(&mut self, index: u64, bounds: Bounds, at: &GroupPosition) -> bool {
        if self.is_full() && !self.contains(&at.name) {
            return false;
        }
        let GroupPosition { name, options, policy, next, open, dead, keys, finished } =
            at.within(bounds.first..bounds.next);
        let mut group = GroupState::new(self.id(&name).unwrap_or(index), options, policy, next);
        group.repeats = bounds.next.saturating_sub(next).min(finished);
        let tried = |tries| DeliveryHistory { tries, delivery: 1, is_suspect: false };
        group
            .dead
            .extend(dead.iter().map(|it| (it.offset, tried(it.tries.min(options.tries_max)))));
        if policy.ordered_by_key {
            group.order = Some(KeyOrder::placed(group.dead.keys().copied(), open, &keys));
        } else {
            group.available.extend(open.into_iter().map(|offset| (offset, tried(0))));
        }
        if at.has_turns() {
            group.order = Some(KeyOrder::placed(std::iter::empty(), Vec::new(), &keys));
            group.start_key_turns();
        }
        group.deliveries = u64::from(!group.dead.is_empty() || !group.available.is_empty());
        group.selection =
            self.groups.get(&name).and_then(|it| Some(it.selection.as_ref()?.moved(next)));
        self.groups.insert(name, group);
        true
    }
}
