//! The [history](GroupHistory) of a consumer group, which a dump adds to its position.
//!
//! Pure and deterministic.

use super::group::DeliveryHistory;
use super::{Groups, PENDING_MAX};
use crate::log::subjects::details::{GroupHistory, UnfinishedDelivery};

impl Groups {
    pub(crate) fn history(&self, name: &str) -> Option<GroupHistory> {
        let group = self.groups.get(name)?;
        let it = group.selection.as_ref()?;
        let delivery = |offset: &u64, tried: DeliveryHistory, running: u32| UnfinishedDelivery {
            offset: *offset,
            tries: tried.tries.saturating_sub(running),
            last: tried.delivery,
            first: it.first_deliveries.get(offset).copied(),
        };
        // As at the takeover by a standby, a record in flight loses no attempt.
        let unfinished = (group.in_flight.iter().map(|(at, it)| delivery(at, it.tried, 1)))
            .chain(group.delayed.iter().map(|(at, it)| delivery(at, it.tried, 0)))
            .chain(group.available.iter().map(|(at, tried)| delivery(at, *tried, 0)));
        // More would not fit into a command. They start again at their first attempt.
        let mut unfinished = Vec::from_iter(unfinished.take(PENDING_MAX as usize));
        unfinished.sort_unstable_by_key(|it| it.offset);
        Some(GroupHistory {
            created: it.created,
            delivered_at: it.delivered_at,
            acked_at: it.acked_at,
            deliveries: group.deliveries,
            delivered_end: it.delivered_end,
            finished_deliveries: it.finished_deliveries,
            finished_end: it.finished_end,
            unfinished,
        })
    }

    /// Completes a consumer group that was [placed](Self::place), unless it has been used since. An
    /// ordered one has its unfinished records in its queues, where they have no attempts.
    pub(crate) fn restore_history(&mut self, name: &str, history: GroupHistory) {
        let Some(mut guard) = self.groups.get_mut(name) else { return };
        let group = &mut *guard;
        let is_used = group.deliveries > 1
            || !group.in_flight.is_empty()
            || !group.delayed.is_empty()
            || group.order.is_some() && !group.available.is_empty();
        let Some(it) = group.selection.as_mut().filter(|_| !is_used) else { return };
        let GroupHistory {
            created,
            delivered_at,
            acked_at,
            deliveries,
            delivered_end,
            finished_deliveries,
            finished_end,
            unfinished,
        } = history;
        it.created = created;
        it.delivered_at = delivered_at;
        it.acked_at = acked_at;
        let dead_end = group.dead.keys().next_back().map_or(0, |last| last + 1);
        it.delivered_end = delivered_end.min(group.next).max(dead_end);
        it.finished_deliveries = finished_deliveries.min(deliveries);
        it.finished_end = finished_end.min(it.delivered_end);
        // A position has the backlog among its open offsets.
        for offset in Vec::from_iter(group.available.range(it.delivered_end..).map(|it| *it.0)) {
            group.available.remove(&offset);
            it.backlog.insert(offset);
        }
        it.is_counted = false;
        group.deliveries = deliveries.max((group.available.len() + group.dead.len() > 0).into());
        for UnfinishedDelivery { offset, tries, last, first } in unfinished {
            let Some(tried) = group.available.get_mut(&offset) else { continue };
            tried.tries = tries.min(group.options.tries_max - 1);
            tried.delivery = last.clamp(1, group.deliveries);
            it.first_deliveries.extend(first.map(|first| (offset, first.min(tried.delivery))));
        }
    }
}
