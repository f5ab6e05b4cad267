//! Defines and describes the consumer groups of a topic with a subject index.
//!
//! Pure and deterministic.

use std::ops::Bound;
use std::sync::Arc;

use super::Groups;
use super::group::GroupState;
use crate::codec::Wire;
use crate::log::Refusal;
use crate::log::subjects::{
    FilteredGroup, GroupDefinition, GroupStart, GroupVerdict, PushedGroup, SubjectRetention,
};
use crate::log::table::DefineGroup;
use crate::position::are_valid_with_index;
use crate::replica::Logged;
use crate::subjects::{SubjectIndex, detached};

/// The memory of an offset in a backlog.
const BACKLOG_BYTES: usize = 24;
/// The memory with which the summary finds a consumer group by one pattern.
const PATTERN_BYTES: usize = 48;

impl Groups {
    /// Why a definition must not take effect, if there is a reason.
    pub(crate) fn objection(
        &self,
        command: &DefineGroup,
        index: &SubjectIndex,
    ) -> Option<GroupVerdict> {
        let name = String::from_utf8_lossy(&command.group);
        let options = &index.head.options;
        let current = self.describe(&name).map(|it| Box::new(it.definition));
        if current != command.replaces && current.as_ref() != Some(&command.definition) {
            return Some(GroupVerdict::Changed);
        }
        let pushed_bytes = |it: &GroupDefinition| it.terms.pushes_to.len();
        let lengthens_lists =
            current.as_deref().map(pushed_bytes) < Some(pushed_bytes(&command.definition));
        let limit = options.groups.map_or(usize::MAX, |it| it as usize);
        if current.is_none() && self.len() >= limit || lengthens_lists && self.fills_a_page() {
            return Some(GroupVerdict::TooMany);
        }
        let filter = &command.definition.terms.filter;
        let others = self.groups.iter().filter(|(other, _)| **other != name);
        let overlaps = options.retention == SubjectRetention::WorkQueue
            && current.is_none_or(|it| it.terms.filter != *filter)
            && others.flat_map(|(_, it)| &it.selection).any(|it| it.terms.filter.overlaps(filter));
        overlaps.then_some(GroupVerdict::Overlaps)
    }

    /// Creates a consumer group with this `id` in a topic that ends at `end`, or changes it. Returns
    /// whether an existing one has got another filter.
    pub(crate) fn define(
        &mut self,
        command: &DefineGroup,
        index: &SubjectIndex,
        id: u64,
        end: u64,
        now: Logged,
    ) -> Result<bool, Refusal> {
        let GroupDefinition { options, policy, terms } = detached(&*command.definition);
        if !are_valid_with_index(&options, &policy)
            || policy.ordered_by_key && command.start == GroupStart::LastOfEach
        {
            return Err(Refusal::Options);
        }
        let name = String::from_utf8_lossy(&command.group).into_owned();
        let rows = &index.rows;
        let mut has_other_timeout = false;
        if let Some(mut group) = self.groups.get_mut(&name) {
            has_other_timeout = group.options.ack_timeout != options.ack_timeout
                || group
                    .selection
                    .as_ref()
                    .is_some_and(|it| it.terms.ack_timeouts != terms.ack_timeouts);
            group.configure(options, policy).map_err(|_| Refusal::Options)?;
            group.next = group.unread(end);
        }
        let mut group = Arc::unwrap_or_clone(self.groups.remove(&name).unwrap_or_else(|| {
            let next = match command.start {
                GroupStart::End | GroupStart::LastOfEach => end,
                GroupStart::Last => rows.last_matching(&terms.filter).unwrap_or(end),
                GroupStart::Offset(offset) => {
                    offset.min(u64::MAX / 8).max(rows.first.unwrap_or(end))
                }
                GroupStart::Time(time) => rows.offset_at(time, end),
            };
            let mut group = GroupState::new(id, options, policy, next);
            let it = group.selection_mut();
            if command.start == GroupStart::LastOfEach {
                it.backlog = rows.last_of_each(&terms.filter, end).into_iter().collect();
            }
            it.created = now.time - now.ahead;
            it.delivered_end = it.backlog.first().copied().unwrap_or(next);
            it.finished_end = it.delivered_end;
            Arc::new(group)
        }));
        group.set_time(now.time);
        let it = group.selection_mut();
        let has_other_filter = it.is_counted && it.terms.filter != terms.filter;
        it.is_counted &= !has_other_filter;
        it.is_paused = terms.paused_until > now.time - now.ahead;
        it.terms = terms;
        it.active_at = now.time;
        it.revision = it.revision.wrapping_add(1);
        // The new filter may match what the old one has passed since the last delivery.
        let resumed = (has_other_filter && it.backlog.is_empty()).then_some(it.delivered_end);
        if group.order.as_ref().is_none_or(|order| order.undelivered() == 0) {
            group.next = resumed.unwrap_or(group.next);
        }
        // An operator lowers it to free the records of a stuck consumer.
        if has_other_timeout {
            group.restart_on_clock(now.time, None);
        }
        self.groups.insert(name, group);
        Ok(has_other_filter)
    }

    pub(crate) fn describe(&self, name: &str) -> Option<FilteredGroup> {
        let group = self.groups.get(name)?;
        let it = group.selection.as_ref()?;
        let GroupState { options, policy, .. } = &**group;
        Some(FilteredGroup {
            name: name.to_owned(),
            id: group.id,
            definition: GroupDefinition {
                options: *options,
                policy: *policy,
                terms: it.terms.clone(),
            },
            created: it.created,
            asked_at: it.asked_at,
            delivered_at: it.delivered_at,
            acked_at: it.acked_at,
            deliveries: group.deliveries,
            delivered_end: it.delivered_end,
            finished_deliveries: it.finished_deliveries,
            finished_end: it.finished_end,
            waiting: it.waiting,
            unfinished: (group.in_flight.len() + group.available.len() + group.delayed.len())
                as u64,
            redelivered: it.first_deliveries.len() as u64,
            is_paused: self.is_paused(name),
        })
    }

    pub(crate) fn describe_from(&self, from: &str) -> impl Iterator<Item = FilteredGroup> {
        let groups = self.groups.range::<str, _>((Bound::Included(from), Bound::Unbounded));
        groups.filter_map(|(name, _)| self.describe(name))
    }

    pub(crate) fn pushed(&self) -> Vec<PushedGroup> {
        let all = self.groups.iter().filter_map(|(name, group)| {
            let pushes_to = group.selection.as_ref()?.terms.pushes_to.clone();
            (!pushes_to.is_empty()).then(|| PushedGroup {
                name: name.clone(),
                id: group.id,
                pushes_to,
            })
        });
        all.collect()
    }

    /// The id and the revision of each consumer group, by id.
    pub(crate) fn revisions(&self) -> Vec<(u64, u64)> {
        let all =
            self.groups.values().filter_map(|it| Some((it.id, it.selection.as_ref()?.revision)));
        let mut all = Vec::from_iter(all);
        all.sort_unstable();
        all
    }

    /// Whether the lists of all consumer groups, such as that of the catalog, are as long as a response may be.
    pub(super) fn fills_a_page(&self) -> bool {
        self.groups.summary().listed_bytes >= zmesh_base::limit::RECORD_PAGE_BYTES as usize
    }

    /// The memory that the subject index adds to the consumer groups.
    pub(crate) fn selection_memory(&self) -> u64 {
        let all = self.groups.values().flat_map(|group| &group.selection);
        let sizes = all.map(|it| {
            let patterns = it.terms.filter.patterns().len();
            it.size() + it.backlog.len() * BACKLOG_BYTES + patterns * PATTERN_BYTES
        });
        sizes.sum::<usize>() as u64
    }
}
