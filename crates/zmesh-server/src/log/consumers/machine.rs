//! The consumer groups of one topic, as replicated state.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::log::batch::Batch;
use crate::replica::InvalidSnapshot;

use super::extended::{ExtendedCommand, encode_policies};
use super::group::{GroupMap, State};
use super::keys::Keys;
use super::legacy::{AlarmChange, GroupAlarm, alarms_of, compare};
use super::order::Order;
use super::{
    BATCH_MAX, Bounds, GROUPS_MAX, GroupCommand, GroupOptions, GroupPolicy, GroupQuery,
    GroupResponse, Outcome, Refusal, Start, Verdict, snapshot,
};

/// The consumer groups of one topic. Cheap to clone, so that taking a snapshot does not block
/// commands.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Groups {
    /// Copy-on-write between clones.
    pub(super) groups: GroupMap,
}

/// The circumstances in which a command is applied.
#[derive(Clone, Copy, Debug)]
pub(in crate::log) struct Context {
    pub(in crate::log) index: u64,
    pub(in crate::log) bounds: Bounds,
    /// Log time, if the log has a clock.
    pub(in crate::log) now: Option<u64>,
    pub(in crate::log) extension: Extension,
}

/// What an [`ExtendedCommand`] adds to a [`GroupCommand`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::log) enum Extension {
    /// The delay of a failed delivery is the backoff.
    Backoff,
    None,
    /// The new consumer group has this policy.
    Policy(GroupPolicy),
    /// The records were compacted away, as were all from offset `from` to below `until`.
    Skip {
        from: u64,
        until: u64,
    },
}

impl Extension {
    pub(in crate::log) fn split(command: ExtendedCommand) -> (GroupCommand, Self) {
        match command {
            ExtendedCommand::Create { group, start, options, policy } => {
                (GroupCommand::Create { group, start, options }, Self::Policy(policy))
            }
            ExtendedCommand::Retry { group, member, deliveries } => {
                let verdict = Verdict::Again { after: Duration::ZERO };
                (GroupCommand::Settle { group, member, verdict, deliveries }, Self::Backoff)
            }
            ExtendedCommand::Skip { group, member, deliveries, gap } => {
                let skip = Self::Skip { from: gap.start, until: gap.end };
                (GroupCommand::Settle { group, member, verdict: Verdict::Ack, deliveries }, skip)
            }
        }
    }

    fn policy(self) -> GroupPolicy {
        if let Self::Policy(policy) = self { policy } else { GroupPolicy::default() }
    }
}

impl Groups {
    /// Creates an empty set of consumer groups.
    pub fn new() -> Self {
        Self::default()
    }

    /// The number of consumer groups.
    pub fn len(&self) -> usize {
        self.groups.len()
    }

    /// Whether there are no consumer groups.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Applies the command at log index `index` to a topic whose offsets are `bounds`. Timer
    /// changes are appended to `alarms`.
    pub fn apply(
        &mut self,
        index: u64,
        bounds: Bounds,
        command: &GroupCommand,
        alarms: &mut Vec<AlarmChange>,
    ) -> GroupResponse {
        let context = Context { index, bounds, now: None, extension: Extension::None };
        self.apply_in(context, command, alarms)
    }

    /// Like [`apply`](Self::apply), but with what feature level 4 adds.
    pub(in crate::log) fn apply_in(
        &mut self,
        context: Context,
        command: &GroupCommand,
        alarms: &mut Vec<AlarmChange>,
    ) -> GroupResponse {
        let before = self.alarms_of(command.group());
        let response = self.change(context, command);
        compare(&before, &self.alarms_of(command.group()), alarms);
        response.into()
    }

    /// Returns a rejection if the command comes from a consumer of an earlier, deleted consumer
    /// group of the same name. Delivery numbers cannot reveal this, because they restart in each
    /// consumer group. Consumer ids can: an id is the log index of the join, so it is lower than
    /// the id of any consumer group created later.
    pub(in crate::log) fn refuse_former(&self, command: &GroupCommand) -> Option<GroupResponse> {
        let GroupCommand::Settle { group, member, deliveries, .. } = command else { return None };
        let is_former = self.groups.get(group).is_some_and(|group| *member < group.id);
        is_former.then(|| GroupResponse::Settled(vec![Outcome::Stale; deliveries.len()]))
    }

    /// Answers a query.
    pub fn query(&self, bounds: Bounds, query: &GroupQuery) -> GroupResponse {
        self.answer(bounds, query).into()
    }

    /// Answers a waiting query, or returns `None` if it must keep waiting. A query for an unknown
    /// consumer also waits, because this replica may not have applied the join yet.
    pub fn poll_query(&self, bounds: Bounds, query: &GroupQuery) -> Option<GroupResponse> {
        let response = self.query(bounds, query);
        let waits = matches!(query, GroupQuery::Ready { .. })
            && matches!(
                response,
                GroupResponse::Ready(false)
                    | GroupResponse::Refused(Refusal::NoGroup | Refusal::NotMember)
            );
        (!waits).then_some(response)
    }

    /// Whether a consumer group with this name exists.
    pub fn contains(&self, name: &str) -> bool {
        self.groups.contains_key(name)
    }

    /// Whether a consumer group exists, has no consumers, and has never delivered a record.
    pub(in crate::log) fn is_unused(&self, name: &str) -> bool {
        self.groups.get(name).is_some_and(|group| group.deliveries == 0 && group.members.is_empty())
    }

    /// Whether a consumer group exists and has delivered a record.
    pub(in crate::log) fn has_delivered(&self, name: &str) -> bool {
        self.groups.get(name).is_some_and(|group| group.deliveries > 0)
    }

    /// Deletes a consumer group that was [placed](Self::place) and not used since.
    pub(in crate::log) fn forget(&mut self, name: &str) {
        self.groups.remove(name);
    }

    /// Drops the state of records below `first`. Correctness does not depend on this call, because
    /// commands and queries also receive the topic's bounds; it only frees memory sooner.
    pub fn trim(&mut self, first: u64, alarms: &mut Vec<AlarmChange>) {
        for (name, group) in &mut self.groups {
            let before = alarms_of(name, group);
            Arc::make_mut(group).trim(first);
            compare(&before, &alarms_of(name, group), alarms);
        }
    }

    /// Like [`trim`](Self::trim), for the ordered consumer groups, where a removed record would
    /// block its key. Returns whether there are any.
    pub(in crate::log) fn trim_ordered(&mut self, first: u64) -> bool {
        let mut has_ordered = false;
        for group in self.groups.values_mut().filter(|group| group.order.is_some()) {
            Arc::make_mut(group).trim(first);
            has_ordered = true;
        }
        has_ordered
    }

    /// Passes the keys of records that were appended at offset `base` to the ordered consumer groups
    /// that have read everything before them, and so spares those a scan.
    pub(in crate::log) fn appended(&mut self, base: u64, batch: &Batch) {
        let mut keys = None;
        for group in self.groups.values_mut() {
            if group.order.as_ref().is_some_and(Order::has_capacity) && group.next == base {
                let read = || Keys::of(base, &[Batch { base, ..batch.clone() }]);
                if let Ok(keys) = keys.get_or_insert_with(read) {
                    Arc::make_mut(group).learn(keys);
                }
            }
        }
    }

    /// Tells the ordered consumer groups that the records below `until` have been compacted.
    pub(in crate::log) fn compacted(&mut self, until: u64) {
        let ordered = self.groups.values_mut().filter(|group| group.order.is_some());
        ordered.for_each(|group| Arc::make_mut(group).compacted(until));
    }

    /// Passes scanned keys to the consumer group with this id.
    pub(in crate::log) fn learn(&mut self, id: u64, bounds: Bounds, keys: &Keys) {
        let group = self.groups.values_mut().find(|group| group.id == id);
        if let Some(group) = group.filter(|_| keys.until <= bounds.next) {
            Arc::make_mut(group).learn(keys);
        }
    }

    /// The consumer groups that need a scan of a topic that ends at `end`: the name, the id, and the
    /// offsets to scan from.
    pub(in crate::log) fn scans(
        &self,
        end: u64,
    ) -> impl Iterator<Item = (&str, u64, impl Iterator<Item = u64>)> {
        self.groups.iter().filter_map(move |(name, group)| {
            let mut from = group.order.as_ref()?.scans(group.next, end).peekable();
            from.peek()?;
            Some((name.as_str(), group.id, from))
        })
    }

    /// The response to the query for policies.
    pub(in crate::log) fn policies(&self) -> Bytes {
        let policies = self.groups.iter().map(|(name, group)| (&name[..], group.policy_status()));
        encode_policies(&Vec::from_iter(policies))
    }

    /// Whether a consumer group has a timer, on the clock or on a wheel.
    pub(in crate::log) fn has_timers(&self) -> bool {
        self.next_timer().is_some() || self.alarms().next().is_some()
    }

    /// When the first timer on the clock is due.
    pub(in crate::log) fn next_timer(&self) -> Option<u64> {
        self.groups.values().filter_map(|group| group.next_timer()).min()
    }

    /// Runs timers that are due at log time `now`, in a topic that begins at `first`.
    pub(in crate::log) fn run_timers(&mut self, now: u64, first: u64) {
        let is_due = |group: &State| group.next_timer().is_some_and(|due| due <= now);
        for group in self.groups.values_mut().filter(|group| is_due(group)).map(Arc::make_mut) {
            group.set_time(now);
            group.trim(first);
            group.run_timers();
        }
    }

    /// Restarts the ack and session timeouts at log time `now`. This ends all [alarms](Self::alarms).
    pub(in crate::log) fn restart_timeouts(&mut self, now: u64) {
        self.groups.values_mut().for_each(|group| Arc::make_mut(group).restart_timeouts(now));
    }

    /// All active timers, for a new leader to start or for a topic deletion to cancel.
    pub fn alarms(&self) -> impl Iterator<Item = GroupAlarm> {
        self.groups.iter().flat_map(|(name, group)| alarms_of(name, group))
    }

    fn alarms_of(&self, name: &str) -> Vec<GroupAlarm> {
        self.groups.get(name).map_or_else(Vec::new, |group| alarms_of(name, group))
    }

    /// Encodes all consumer groups. Equal states produce equal bytes.
    pub fn encode(&self) -> Bytes {
        snapshot::encode(&self.groups)
    }

    /// Decodes the output of [`encode`](Self::encode).
    ///
    /// # Errors
    ///
    /// [`InvalidSnapshot`]: the input is malformed or describes an inconsistent state.
    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidSnapshot> {
        snapshot::decode(bytes).map(|groups| Self { groups })
    }

    fn change(
        &mut self,
        context: Context,
        command: &GroupCommand,
    ) -> Result<GroupResponse, Refusal> {
        let Context { index, bounds, now, extension } = context;
        match command {
            GroupCommand::Create { group, start, options } => {
                self.create(context, group, *start, *options)?;
            }
            GroupCommand::Delete { group } => drop(self.groups.remove(group)),
            GroupCommand::Drop { group, offsets } => {
                return Ok(GroupResponse::Settled(self.group(group, now)?.drop_dead(offsets)));
            }
            GroupCommand::Fetch { group, member, max } => {
                let records = self.group(group, now)?.fetch(*member, *max, bounds)?;
                return Ok(GroupResponse::Fetched(records));
            }
            GroupCommand::Join { group, name } => {
                if !self.groups.contains_key(group) {
                    self.create(context, group, Start::First, GroupOptions::default())?;
                }
                let group = self.group(group, now)?;
                group.join(index, name)?;
                return Ok(GroupResponse::Joined { member: index, options: group.options });
            }
            GroupCommand::KeepAlive { group, member } => {
                self.group(group, now)?.keep_alive(*member)?
            }
            GroupCommand::Leave { group, member } => self.group(group, now)?.leave(*member),
            GroupCommand::Requeue { group, offsets } => {
                let outcomes = self.group(group, now)?.requeue(offsets, bounds);
                return Ok(GroupResponse::Settled(outcomes));
            }
            GroupCommand::Settle { group, member, verdict, deliveries } => {
                let group = self.group(group, now)?;
                let outcomes = if let Extension::Skip { from, until } = extension {
                    group.trim(bounds.first);
                    // A gap ends at a record.
                    group.skip(deliveries, if until < bounds.next { from..until } else { 0..0 })
                } else {
                    let backs_off = extension == Extension::Backoff;
                    group.settle(*member, *verdict, backs_off, deliveries, bounds)
                };
                return Ok(GroupResponse::Settled(outcomes));
            }
            GroupCommand::Tick { group, id, wheel, round } => {
                // The consumer group may have been deleted or recreated since the timer was set.
                if let Some(group) = self.groups.get_mut(group).filter(|group| group.id == *id) {
                    let group = Arc::make_mut(group);
                    group.trim(bounds.first);
                    group.end_round(*wheel, *round);
                }
            }
        }
        Ok(GroupResponse::Done)
    }

    fn create(
        &mut self,
        context: Context,
        name: &str,
        start: Start,
        options: GroupOptions,
    ) -> Result<(), Refusal> {
        let policy = context.extension.policy();
        match self.groups.get(name) {
            Some(group) if (group.options, group.policy) == (options, policy) => Ok(()),
            Some(_) => Err(Refusal::Differs),
            None if self.groups.len() >= GROUPS_MAX => Err(Refusal::TooManyGroups),
            None => {
                let group =
                    State::new(context.index, options, policy, start.resolve(context.bounds));
                self.groups.insert(name.to_owned(), Arc::new(group));
                Ok(())
            }
        }
    }

    fn answer(&self, bounds: Bounds, query: &GroupQuery) -> Result<GroupResponse, Refusal> {
        let find = |name: &String| self.groups.get(name).ok_or(Refusal::NoGroup);
        let page = |max: u32| usize::try_from(max).map_or(BATCH_MAX, |max| max.min(BATCH_MAX));
        Ok(match query {
            GroupQuery::Dead { group, from, max } => {
                GroupResponse::Dead(find(group)?.dead_letters(*from.max(&bounds.first), page(*max)))
            }
            GroupQuery::Groups { after, max } => {
                let after = std::ops::Bound::Excluded(after.clone());
                let groups = self.groups.range((after, std::ops::Bound::Unbounded));
                let groups = groups.take(page(*max));
                GroupResponse::Groups(
                    groups.map(|(name, group)| group.status(name, bounds)).collect(),
                )
            }
            GroupQuery::Members { group, from, max } => {
                GroupResponse::Members(find(group)?.members(*from, page(*max)))
            }
            GroupQuery::Ready { group, member } => {
                GroupResponse::Ready(find(group)?.is_ready(*member, bounds)?)
            }
            GroupQuery::Status { group } => {
                GroupResponse::Status(Box::new(find(group)?.status(group, bounds)))
            }
        })
    }

    fn group(&mut self, name: &str, now: Option<u64>) -> Result<&mut State, Refusal> {
        let group = self.groups.get_mut(name).map(Arc::make_mut).ok_or(Refusal::NoGroup)?;
        now.into_iter().for_each(|now| group.set_time(now));
        Ok(group)
    }
}
