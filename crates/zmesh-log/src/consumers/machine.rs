//! The consumer groups of one topic, as replicated state.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::attempts::QueueNotes;
use super::cancellations::Cancellations;
use super::group::GroupState;
use super::keys::ScannedKeys;
use super::legacy::{AlarmChange, GroupAlarm, alarms_of, compare};
use super::order::KeyOrder;
use super::roster::{GroupGuard, GroupRoster};
use super::table::{
    ConsumerCommand, FailJobs, FetchRecords, PostponeRecords, RetryRecords, SettleRecords,
    SkipRecords, TurnWheel,
};
use super::{
    BATCH_MAX, Bounds, DeadLetter, Delivered, GROUPS_MAX, GroupOptions, GroupPolicy, GroupStatus,
    MemberStatus, Outcome, PolicyStatus, Refusal, Start, Verdict,
};
use crate::codec::{Encoding, Row};
use crate::log::ancestry::TopicAncestor;
use crate::log::batch::Batch;
use crate::subjects::IndexRows;

/// The consumer groups of one topic. Cheap to clone, so that taking a snapshot does not block
/// commands.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Groups {
    /// Copy-on-write between clones.
    pub(super) groups: GroupRoster,
    /// The consumer groups that deliver nothing.
    pub(super) paused: BTreeSet<String>,
    /// The last [`GROUPS_MAX`] names that were deleted, oldest first.
    pub(super) deleted: Vec<String>,
    pub(super) cancellations: Cancellations,
    /// The topics whose bookmarks are positions in this one too.
    pub(crate) ancestors: Vec<TopicAncestor>,
}

/// The circumstances in which a command is applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupContext<'a> {
    /// The rows of the topic's subject index.
    pub(crate) rows: Option<&'a IndexRows>,
    pub(crate) index: u64,
    pub(crate) bounds: Bounds,
    /// Log time, if the log has a clock.
    pub(crate) now: Option<u64>,
    pub(crate) counts_revocations: bool,
    /// Whether the offsets without a record count as skipped.
    pub(crate) counts_gaps: bool,
    /// Whether the members have agreed on feature level 7.
    pub(crate) has_queues: bool,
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

    /// Whether there is nothing to store.
    pub(crate) fn is_blank(&self) -> bool {
        self.groups.is_empty()
            && self.deleted.is_empty()
            && self.cancellations.sweep.is_none()
            && self.ancestors.is_empty()
    }

    /// Keeps the polls of stateless consumers from recreating a consumer group.
    pub(crate) fn note_deleted(&mut self, name: &str) {
        self.deleted.retain(|other| other != name);
        self.deleted.push(name.to_owned());
        self.deleted.drain(..self.deleted.len().saturating_sub(GROUPS_MAX));
    }

    pub(crate) fn deleted(&self) -> Vec<String> {
        self.deleted.iter().filter(|name| !self.contains(name)).cloned().collect()
    }

    pub(crate) fn paused(&self) -> Vec<String> {
        self.paused.iter().cloned().collect()
    }

    pub(super) fn is_paused(&self, name: &str) -> bool {
        let selection = self.groups.get(name).and_then(|group| group.selection.as_ref());
        self.paused.contains(name) || selection.is_some_and(|it| it.is_paused)
    }

    pub(super) fn is_full(&self) -> bool {
        let is_indexed = self.groups.values().any(|group| group.selection.is_some());
        if is_indexed { self.fills_a_page() } else { self.len() >= GROUPS_MAX }
    }

    /// The number of consumers, and of the records that the consumer groups keep track of.
    pub(crate) fn population(&self) -> (u64, u64) {
        let groups = || self.groups.values();
        let tracked = groups().map(|it| {
            let unfinished = it.in_flight.len() + it.available.len() + it.delayed.len();
            let limits = it.job_policy.as_ref().map_or(0, |applied| applied.tracked());
            unfinished + it.dead.len() + it.order.as_ref().map_or(0, KeyOrder::tracked) + limits
        });
        let Cancellations { jobs, offsets, .. } = &self.cancellations;
        let tracked = tracked.sum::<usize>() + jobs.len() + offsets.len();
        (groups().map(|it| it.members.len()).sum::<usize>() as u64, tracked as u64)
    }

    /// The memory of the failed attempts.
    pub(crate) fn attempt_bytes(&self) -> u64 {
        self.groups.values().flat_map(|it| &it.notes).map(|notes| notes.bytes as u64).sum()
    }

    /// The most records that a fetch adds to those of its consumer group. It counts for nothing if
    /// it redelivers records, or if none is unfinished, so that every consumer group can go on.
    pub(crate) fn growth(&self, fetch: &FetchRecords, bounds: Bounds) -> Option<u64> {
        let group = self.groups.get(&fetch.group)?;
        let is_growing =
            group.available.is_empty() && group.pending() + group.dead.len() as u64 > 0;
        let new = bounds.next.saturating_sub(group.next).min(fetch.max.into());
        (is_growing && new > 0).then_some(new)
    }

    /// Applies a command, and returns its encoded response. Timer changes are appended to `alarms`.
    pub(crate) fn apply_in(
        &mut self,
        context: GroupContext<'_>,
        command: &ConsumerCommand,
        alarms: &mut Vec<AlarmChange>,
    ) -> Result<Bytes, Refusal> {
        let before = self.alarms_of(command.group());
        let response = self.change(context, command);
        compare(&before, &self.alarms_of(command.group()), alarms);
        response
    }

    /// Returns a rejection if the command comes from a consumer of an earlier, deleted consumer
    /// group of the same name. Delivery numbers cannot reveal this, because they restart in each
    /// consumer group. Consumer ids can: an id is the log index of the join, so it is lower than
    /// the id of any consumer group created later.
    pub(crate) fn refuse_former(&self, command: &ConsumerCommand) -> Option<Bytes> {
        let (group, member, count) = if let ConsumerCommand::FailRecords(it)
        | ConsumerCommand::FailJobs(FailJobs {
            fail: it, ..
        }) = command
        {
            (&it.group, &it.member, it.deliveries.len())
        } else if let ConsumerCommand::RetryRecords(RetryRecords { group, member, deliveries })
        | ConsumerCommand::PostponeRecords(PostponeRecords {
            group,
            member,
            deliveries,
            ..
        })
        | ConsumerCommand::SettleRecords(SettleRecords {
            group,
            member,
            deliveries,
            ..
        })
        | ConsumerCommand::SkipRecords(SkipRecords {
            group, member, deliveries, ..
        }) = command
        {
            (group, member, deliveries.len())
        } else {
            return None;
        };
        let is_former = self.groups.get(group).is_some_and(|group| *member < group.id);
        // All of these rows have the same response.
        is_former.then(|| <SettleRecords as Row>::Reply::encode(&vec![Outcome::Stale; count]))
    }

    /// Whether a consumer group with this name exists.
    pub fn contains(&self, name: &str) -> bool {
        self.groups.contains_key(name)
    }

    /// Whether a consumer group exists, has no consumers, and has never delivered a record.
    pub(crate) fn is_unused(&self, name: &str) -> bool {
        self.groups.get(name).is_some_and(|group| group.deliveries == 0 && group.members.is_empty())
    }

    /// Whether a consumer group exists and has delivered a record.
    pub(crate) fn has_delivered(&self, name: &str) -> bool {
        self.groups.get(name).is_some_and(|group| group.deliveries > 0)
    }

    /// Deletes a consumer group that was [placed](Self::place) and not used since.
    pub(crate) fn forget(&mut self, name: &str) {
        self.paused.remove(name);
        self.groups.remove(name);
    }

    /// Drops the state of records below `first`. Correctness does not depend on this call, because
    /// commands and queries also receive the topic's bounds; it only frees memory sooner.
    pub fn trim(&mut self, first: u64, alarms: &mut Vec<AlarmChange>) {
        self.groups.change_all(|name, group| {
            let before = alarms_of(name, group);
            group.trim(first);
            compare(&before, &alarms_of(name, group), alarms);
        });
    }

    /// Like [`trim`](Self::trim), for the ordered consumer groups, where a removed record would
    /// block its key. Returns whether there are any.
    pub(crate) fn trim_ordered(&mut self, first: u64) -> bool {
        let mut has_ordered = false;
        self.groups.change_where(is_ordered, |_, group| {
            group.trim(first);
            has_ordered = true;
        });
        has_ordered
    }

    /// Passes the keys of records that were appended at offset `base` to the ordered consumer groups
    /// that have read everything before them, and so spares those a scan.
    pub(crate) fn appended(&mut self, base: u64, batch: &Batch) {
        let mut keys = None;
        let is_at_end = |group: &GroupState| {
            group.order.as_ref().is_some_and(KeyOrder::has_capacity) && group.next == base
        };
        self.groups.change_where(is_at_end, |_, group| {
            let read = || ScannedKeys::of(base, &[Batch { base, ..batch.clone() }]);
            if let Ok(keys) = keys.get_or_insert_with(read) {
                group.learn(keys);
            }
        });
    }

    /// Tells the ordered consumer groups that the records below `until` have been compacted.
    pub(crate) fn compacted(&mut self, until: u64) {
        self.groups.change_where(is_ordered, |_, group| group.compacted(until));
    }

    /// Passes scanned keys to the consumer group with this id.
    pub(crate) fn learn(&mut self, id: u64, bounds: Bounds, keys: &ScannedKeys, counts_gaps: bool) {
        self.groups.change_where(
            |group| group.id == id && keys.until <= bounds.next,
            |_, group| group.pass_gaps(counts_gaps, |group| group.learn(keys)),
        );
    }

    /// The consumer groups that need a scan of a topic that ends at `end`: the name, the id, and the
    /// offsets to scan from.
    pub(crate) fn scans(
        &self,
        end: u64,
    ) -> impl Iterator<Item = (&str, u64, impl Iterator<Item = u64>)> {
        self.groups.iter().filter_map(move |(name, group)| {
            let mut from = group.order.as_ref()?.scans(group.next, end).peekable();
            from.peek()?;
            Some((name.as_str(), group.id, from))
        })
    }

    pub(crate) fn policies(&self) -> Vec<(String, PolicyStatus)> {
        self.groups.iter().map(|(name, group)| (name.clone(), group.policy_status())).collect()
    }

    pub(crate) fn statuses(&self, after: &str, max: u32, bounds: Bounds) -> Vec<GroupStatus> {
        let groups = self.groups.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        groups.take(page(max)).map(|(name, group)| group.status(name, bounds)).collect()
    }

    pub(crate) fn status(&self, name: &str, bounds: Bounds) -> Result<GroupStatus, Refusal> {
        Ok(self.find(name)?.status(name, bounds))
    }

    /// Whether a consumer group has unfinished records, other than those behind a dead letter.
    pub(crate) fn has_work(&self, name: &str, bounds: Bounds) -> bool {
        self.find(name).is_ok_and(|group| {
            let status = group.status(name, bounds);
            status.in_flight + status.delayed > 0
                || status.lag > group.policy_status().blocked_records
        })
    }

    pub(crate) fn members(
        &self,
        name: &str,
        from: u64,
        max: u32,
    ) -> Result<Vec<MemberStatus>, Refusal> {
        Ok(self.find(name)?.members(from, page(max)))
    }

    pub(crate) fn dead_letters(
        &self,
        name: &str,
        from: u64,
        max: u32,
    ) -> Result<Vec<DeadLetter>, Refusal> {
        Ok(self.find(name)?.dead_letters(from, page(max)))
    }

    pub(crate) fn is_ready(
        &self,
        name: &str,
        member: u64,
        bounds: Bounds,
    ) -> Result<bool, Refusal> {
        Ok(self.find(name)?.is_ready(member, bounds)? && !self.is_paused(name))
    }

    /// Whether a consumer group has a timer, on the clock or on a wheel.
    pub(crate) fn has_timers(&self) -> bool {
        self.next_timer().is_some() || self.alarms().next().is_some()
    }

    /// When the first timer on the clock is due.
    pub(crate) fn next_timer(&self) -> Option<u64> {
        let sweep = self.cancellations.sweep.map(|it| it.due);
        self.groups.summary().timers.least().into_iter().chain(sweep).min()
    }

    /// Runs timers that are due at log time `now`, in a topic that begins at `first`.
    pub(crate) fn run_timers(&mut self, now: u64, first: u64) {
        let due = Vec::from_iter(self.groups.summary().timers.up_to(now).cloned());
        self.groups.change_each(&due, |group| {
            group.set_time(now);
            group.trim(first);
            group.run_timers();
        });
    }

    /// Restarts the ack and session timeouts at log time `now`. This ends all [alarms](Self::alarms).
    pub(crate) fn restart_timeouts(&mut self, now: u64) {
        self.groups.change_all(|_, group| group.restart_timeouts(now));
    }

    /// All active timers, for a new leader to start or for a topic deletion to cancel.
    pub fn alarms(&self) -> impl Iterator<Item = GroupAlarm> {
        self.groups.iter().flat_map(|(name, group)| alarms_of(name, group))
    }

    fn alarms_of(&self, name: &str) -> Vec<GroupAlarm> {
        self.groups.get(name).map_or_else(Vec::new, |group| alarms_of(name, group))
    }

    #[expect(clippy::too_many_lines, reason = "a table with one row for each command")]
    fn change(
        &mut self,
        context: GroupContext<'_>,
        command: &ConsumerCommand,
    ) -> Result<Bytes, Refusal> {
        let GroupContext { bounds, now, .. } = context;
        let name = command.group();
        let policy = GroupPolicy::default();
        match command {
            ConsumerCommand::ConfigureGroup(it) => {
                respond(it, || self.group(name, now)?.configure(it.options, it.policy))
            }
            ConsumerCommand::ConfirmDeaths(it) => respond(it, || {
                self.group(name, now).map(|mut group| group.confirm_deaths(&it.deaths))
            }),
            ConsumerCommand::CreateGroup(it) => {
                respond(it, || self.create(context, name, it.start, it.options, policy))
            }
            ConsumerCommand::CreateWithPolicy(it) => {
                respond(it, || self.create(context, name, it.start, it.options, it.policy))
            }
            ConsumerCommand::DeleteGroup(it) => respond(it, || {
                self.forget(name);
                Ok(())
            }),
            ConsumerCommand::DropDead(it) => {
                respond(it, || Ok(self.group(name, now)?.drop_dead(&it.offsets)))
            }
            ConsumerCommand::FailJobs(it) => {
                respond(it, || Ok(self.group(name, now)?.fail(&it.fail, &it.tracebacks, bounds)))
            }
            ConsumerCommand::FailRecords(it) => {
                respond(it, || Ok(self.group(name, now)?.fail(it, &[], bounds)))
            }
            ConsumerCommand::FetchJobs(it) => respond(it, || self.fetch(context, &it.fetch)),
            ConsumerCommand::FetchRecords(it) => respond(it, || Ok(self.fetch(context, it)?.0)),
            ConsumerCommand::JoinGroup(it) => respond(it, || self.join(context, name, &it.name)),
            ConsumerCommand::JoinUnlessDeleted(it) => respond(it, || {
                if !self.contains(name) && self.deleted.contains(&it.group) {
                    return Err(Refusal::NoGroup);
                }
                self.join(context, name, &it.name)
            }),
            ConsumerCommand::KeepMember(it) => {
                respond(it, || self.group(name, now)?.keep_alive(it.member))
            }
            ConsumerCommand::LeaveGroup(it) => {
                respond(it, || self.group(name, now).map(|mut group| group.leave(it.member)))
            }
            ConsumerCommand::MoveGroup(it) => respond(it, || self.move_to(context, name, it.start)),
            ConsumerCommand::NoteDeleted(it) => respond(it, || {
                self.note_deleted(name);
                Ok(())
            }),
            ConsumerCommand::NoteStop(it) => respond(it, || self.group(name, now)?.note_stop(it)),
            ConsumerCommand::PauseGroup(it) => respond(it, || self.pause(name, it.is_paused)),
            ConsumerCommand::PostponeRecords(it) => {
                respond(it, || Ok(self.group(name, now)?.postpone(it, bounds)))
            }
            ConsumerCommand::RestoreFailures(it) => respond(it, || {
                self.group(name, now).map(|mut group| group.restore_failures(&it.failures))
            }),
            ConsumerCommand::RenewMember(it) => respond(it, || {
                let mut group = self.group(name, now)?;
                group.keep_alive(it.member).map(|()| group.options)
            }),
            ConsumerCommand::RequeueDead(it) => {
                respond(it, || Ok(self.group(name, now)?.requeue(&it.offsets, bounds)))
            }
            ConsumerCommand::ReportCrash(it) => respond(it, || {
                self.group(name, now).map(|mut group| _ = group.remove_named(&it.name, &it.error))
            }),
            ConsumerCommand::RetryNow(it) => {
                respond(it, || Ok(self.group(name, now)?.end_delay(it.offset)))
            }
            ConsumerCommand::SetJobPolicy(it) => {
                respond(it, || self.group(name, now)?.set_job_policy(it))
            }
            ConsumerCommand::RetryRecords(it) => respond(it, || {
                let again = Verdict::Again { after: Duration::ZERO };
                Ok(self.group(name, now)?.settle(it.member, again, true, &it.deliveries, bounds))
            }),
            ConsumerCommand::SettleRecords(it) => respond(it, || {
                let mut group = self.group(name, now)?;
                Ok(group.settle(it.member, it.verdict, false, &it.deliveries, bounds))
            }),
            ConsumerCommand::SkipRecords(it) => respond(it, || {
                let mut group = self.group(name, now)?;
                group.trim(bounds.first);
                // A gap ends at a record. A subject index knows its gaps.
                let gap = if it.gap.end < bounds.next && context.rows.is_none() {
                    it.gap.clone()
                } else {
                    0..0
                };
                Ok(group.pass_gaps(context.counts_gaps, |group| group.skip(&it.deliveries, gap)))
            }),
            ConsumerCommand::TurnWheel(it) => respond(it, || {
                self.turn_wheel(it, bounds.first);
                Ok(())
            }),
        }
    }

    fn turn_wheel(&mut self, turn: &TurnWheel, first: u64) {
        // The consumer group may have been deleted or recreated since the timer was set.
        if let Some(mut group) =
            self.groups.get_mut(&turn.group).filter(|group| group.id == turn.id)
        {
            group.trim(first);
            group.end_round(turn.wheel, turn.round);
        }
    }

    /// Returns the deliveries and the revocations.
    fn fetch(
        &mut self,
        context: GroupContext<'_>,
        fetch: &FetchRecords,
    ) -> Result<(Vec<Delivered>, Option<u64>), Refusal> {
        let max = if self.is_paused(&fetch.group) { 0 } else { fetch.max };
        let mut group = self.groups.get_mut(&fetch.group).ok_or(Refusal::NoGroup)?;
        context.now.into_iter().for_each(|now| group.set_time(now));
        let delivered = group.fetch(
            fetch.member,
            max,
            context.bounds,
            context.rows,
            context.counts_revocations,
            &self.cancellations,
        )?;
        Ok((delivered, group.count_revocations()))
    }

    fn join(
        &mut self,
        context: GroupContext<'_>,
        name: &str,
        consumer: &str,
    ) -> Result<(u64, GroupOptions), Refusal> {
        if !self.contains(name) {
            self.create(
                context,
                name,
                Start::First,
                GroupOptions::default(),
                GroupPolicy::default(),
            )?;
        }
        let mut group = self.group(name, context.now)?;
        group.join(context.index, consumer).map(|()| (context.index, group.options))
    }

    fn move_to(
        &mut self,
        context: GroupContext<'_>,
        name: &str,
        start: Start,
    ) -> Result<(), Refusal> {
        let GroupContext { index, bounds, now, .. } = context;
        let mut group = self.group(name, now)?;
        group.trim(bounds.first);
        *group = group.moved(index, start.resolve(bounds), bounds);
        Ok(())
    }

    fn pause(&mut self, name: &str, is_paused: bool) -> Result<(), Refusal> {
        self.find(name)?;
        self.paused.remove(name);
        self.paused.extend(is_paused.then(|| name.to_owned()));
        Ok(())
    }

    fn create(
        &mut self,
        context: GroupContext<'_>,
        name: &str,
        start: Start,
        options: GroupOptions,
        policy: GroupPolicy,
    ) -> Result<(), Refusal> {
        match self.groups.get(name) {
            Some(group) if (group.options, group.policy) == (options, policy) => Ok(()),
            Some(_) => Err(Refusal::Differs),
            None if self.is_full() => Err(Refusal::TooManyGroups),
            None => {
                let next = start.resolve(context.bounds);
                let mut group = GroupState::new(context.index, options, policy, next);
                let start =
                    if next > context.bounds.first && context.rows.is_none() { next } else { 0 };
                let notes = || QueueNotes { start, ..QueueNotes::default() }.into();
                group.notes = context.has_queues.then(notes);
                self.groups.insert(name.to_owned(), group);
                Ok(())
            }
        }
    }

    fn find(&self, name: &str) -> Result<&GroupState, Refusal> {
        self.groups.get(name).map(Arc::as_ref).ok_or(Refusal::NoGroup)
    }

    fn group(&mut self, name: &str, now: Option<u64>) -> Result<GroupGuard<'_>, Refusal> {
        let mut group = self.groups.get_mut(name).ok_or(Refusal::NoGroup)?;
        now.into_iter().for_each(|now| group.set_time(now));
        Ok(group)
    }
}

/// Like [`Row::answer`], for a row that is still needed afterwards.
fn respond<R: Row>(
    _: &R,
    handler: impl FnOnce() -> Result<R::Response, Refusal>,
) -> Result<Bytes, Refusal> {
    handler().map(|response| R::Reply::encode(&response))
}

fn is_ordered(group: &GroupState) -> bool {
    group.order.is_some()
}

/// The number of rows in a page.
fn page(max: u32) -> usize {
    usize::try_from(max).map_or(BATCH_MAX, |max| max.min(BATCH_MAX))
}
