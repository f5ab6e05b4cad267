//! The consumer groups of one topic, as replicated state.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::log::control::GroupPosition;
use crate::replica::InvalidSnapshot;

use super::group::{GroupMap, State, Tried};
use super::{
    BATCH_MAX, Bounds, GROUPS_MAX, GroupCommand, GroupOptions, GroupQuery, GroupResponse, Outcome,
    Refusal, Start, WheelKind, snapshot,
};

/// The consumer groups of one topic. Cheap to clone, so that taking a snapshot does not block
/// commands.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Groups {
    /// Copy-on-write between clones.
    pub(super) groups: GroupMap,
}

/// A timer requested by a consumer group. The state machine converts it to an
/// [`Alarm`](crate::replica::Alarm).
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct GroupAlarm {
    /// The timer id, which is unique within the Raft group. It is twice the consumer group's id,
    /// plus 0 for the delivery timer or 1 for the session timer.
    pub id: u64,
    /// The delay until the timer fires.
    pub after: Duration,
    /// The command to apply when the timer fires.
    pub command: GroupCommand,
}

/// A timer change caused by a command.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum AlarmChange {
    /// Cancels the timer with this id.
    Clear(u64),
    /// Sets a timer, replacing and restarting any timer with the same id.
    Set(GroupAlarm),
}

impl Groups {
    /// The first [feature level](crate::replica::FEATURE_LEVEL) that rejects consumers of [deleted
    /// consumer groups](Self::refuse_former).
    pub(in crate::log) const LEVEL: u32 = 2;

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
        let before = self.alarms_of(command.group());
        let response = self.change(index, bounds, command);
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

    /// Creates or replaces a consumer group without consumers, and so without timers, at a position
    /// from another cluster. Returns false if the topic has too many.
    pub(in crate::log) fn place(&mut self, index: u64, bounds: Bounds, at: &GroupPosition) -> bool {
        if self.groups.len() >= GROUPS_MAX && !self.contains(&at.name) {
            return false;
        }
        let GroupPosition { name, options, floor, dead } = at;
        let mut group = State::new(index, *options, Start::Offset(*floor).resolve(bounds));
        // The records from the start position on are delivered again, dead letters included.
        let done = bounds.first..group.next;
        let limit = options.dead_max as usize + options.pending_max as usize;
        for letter in dead.iter().filter(|letter| done.contains(&letter.offset)).take(limit) {
            group.deliveries = 1;
            let tries = letter.tries.min(options.tries_max);
            group.dead.insert(letter.offset, Tried { tries, delivery: 1 });
        }
        self.groups.insert(name.clone(), Arc::new(group));
        true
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

    /// All active timers, for a new leader to start or for a topic deletion to cancel.
    pub fn alarms(&self) -> impl Iterator<Item = GroupAlarm> {
        self.groups.iter().flat_map(|(name, group)| alarms_of(name, group))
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
        index: u64,
        bounds: Bounds,
        command: &GroupCommand,
    ) -> Result<GroupResponse, Refusal> {
        match command {
            GroupCommand::Create { group, start, options } => {
                self.create(index, bounds, group, *start, *options)?;
            }
            GroupCommand::Delete { group } => drop(self.groups.remove(group)),
            GroupCommand::Drop { group, offsets } => {
                return Ok(GroupResponse::Settled(self.group(group)?.drop_dead(offsets)));
            }
            GroupCommand::Fetch { group, member, max } => {
                let records = self.group(group)?.fetch(*member, *max, bounds)?;
                return Ok(GroupResponse::Fetched(records));
            }
            GroupCommand::Join { group, name } => {
                if !self.groups.contains_key(group) {
                    self.create(index, bounds, group, Start::First, GroupOptions::default())?;
                }
                let group = self.group(group)?;
                group.join(index, name)?;
                return Ok(GroupResponse::Joined { member: index, options: group.options });
            }
            GroupCommand::KeepAlive { group, member } => self.group(group)?.keep_alive(*member)?,
            GroupCommand::Leave { group, member } => self.group(group)?.leave(*member),
            GroupCommand::Requeue { group, offsets } => {
                let outcomes = self.group(group)?.requeue(offsets, bounds);
                return Ok(GroupResponse::Settled(outcomes));
            }
            GroupCommand::Settle { group, member, verdict, deliveries } => {
                let outcomes = self.group(group)?.settle(*member, *verdict, deliveries, bounds);
                return Ok(GroupResponse::Settled(outcomes));
            }
            GroupCommand::Tick { group, id, wheel, round } => {
                // The consumer group may have been deleted or recreated since the timer was set.
                if let Some(group) = self.groups.get_mut(group).filter(|group| group.id == *id) {
                    Arc::make_mut(group).tick(*wheel, *round, bounds);
                }
            }
        }
        Ok(GroupResponse::Done)
    }

    fn create(
        &mut self,
        index: u64,
        bounds: Bounds,
        name: &str,
        start: Start,
        options: GroupOptions,
    ) -> Result<(), Refusal> {
        match self.groups.get(name) {
            Some(group) if group.options == options => Ok(()),
            Some(_) => Err(Refusal::Differs),
            None if self.groups.len() >= GROUPS_MAX => Err(Refusal::TooManyGroups),
            None => {
                let group = State::new(index, options, start.resolve(bounds));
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

    fn group(&mut self, name: &str) -> Result<&mut State, Refusal> {
        self.groups.get_mut(name).map(Arc::make_mut).ok_or(Refusal::NoGroup)
    }

    fn alarms_of(&self, name: &str) -> Vec<GroupAlarm> {
        self.groups.get(name).map_or_else(Vec::new, |group| alarms_of(name, group))
    }
}

fn alarms_of(name: &str, group: &State) -> Vec<GroupAlarm> {
    let alarm = |(wheel, round, after): (WheelKind, u64, Duration)| GroupAlarm {
        id: group.id * 2 + u64::from(wheel.number()),
        after,
        command: GroupCommand::Tick { group: name.to_owned(), id: group.id, wheel, round },
    };
    group.wheels().map(alarm).collect()
}

/// Computes the timer changes. Round numbers are unique, so an unchanged timer is not restarted.
fn compare(before: &[GroupAlarm], after: &[GroupAlarm], changes: &mut Vec<AlarmChange>) {
    let cleared = before.iter().filter(|old| !after.iter().any(|new| new.id == old.id));
    changes.extend(cleared.map(|old| AlarmChange::Clear(old.id)));
    let set = after.iter().filter(|new| !before.contains(new));
    changes.extend(set.cloned().map(AlarmChange::Set));
}
