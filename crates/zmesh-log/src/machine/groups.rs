//! The state machine's handling of consumer groups: their commands, queries and timers.
//!
//! Pure and deterministic.

use std::sync::Arc;

use bytes::Bytes;
use zmesh_base::feature::Feature;
use zmesh_commands::log::TopicHealth;

use super::legacy::apply_timer_changes;
use super::timers::LogTimer;
use super::{CONSUMER_GROUPS_MAX, LogMachine};
use crate::codec::{Encoding, Row};
use crate::consumers;
use crate::consumers::GroupContext;
use crate::consumers::table::{AsGroupRefusal, ConsumerCommand, ConsumerQuery};
use crate::log::QueueOptions;
use crate::log::command::refusal::Refusal;
use crate::log::jobs::{RESERVATION, WORKERS};
use crate::log::options::TopicOptions;
use crate::log::subjects::SubjectRetention;
use crate::position::{AsPosition, HOLD, IN_USE, RESTORED};
use crate::replica::Effects;
use crate::topic::TopicState;

impl LogMachine {
    pub(super) fn group(
        &mut self,
        index: u64,
        name: &Bytes,
        command: &Bytes,
        effects: &mut Effects,
    ) -> Result<Bytes, Refusal> {
        let mut command = match ConsumerCommand::parse(command, |it| self.has(it, effects)) {
            Ok(command) => command,
            Err(refusal) => return Ok(encode(Err(refusal))),
        };
        // Ids must rise across a promotion, because the store remembers processed jobs by them.
        let has_copies = self.has(Feature::ClusterCopies, effects);
        let number = if has_copies { effects.number(index) } else { index };
        if self.is_copied(name) {
            return self.idle_consumer(number, name, command);
        }
        if let Some(fetch) = command.fetch()
            && self.withholds(name, effects.level())
        {
            fetch.max = 0;
        }
        let now = self.has_clock().then_some(self.time.time);
        let begins = may_create(&command);
        let is_new = begins && !self.topics.contains_key(name);
        if begins && !self.has_group(name, &command) {
            self.check_new_group(name)?;
        }
        if is_new {
            self.insert(index, name, TopicOptions::default())?;
        }
        let counts_revocations = self.has(Feature::JobTransactions, effects);
        let takes_notes = self.has(Feature::JobControl, effects);
        let has_queues = self.has(Feature::JobQueues, effects);
        let notes_deletions = self.has(Feature::GroupChanges, effects);
        let topic = Arc::make_mut(self.topics.get_mut(name).ok_or(Refusal::TopicUnknown)?);
        if Feature::StaleSettlements.is_enabled_at(effects.level())
            && let Some(response) = topic.groups.refuse_former(&command)
        {
            return Ok(response);
        }
        let mut alarms = Vec::new();
        let before = topic.groups.len();
        let context = GroupContext {
            rows: topic.subjects.as_ref().map(|index| &index.rows),
            index: number,
            bounds: topic.bounds(),
            now,
            counts_revocations,
            counts_gaps: topic.counts_gaps(),
            has_queues,
        };
        if takes_notes {
            topic.groups.take_notes(command.group(), self.time.ahead, has_queues);
        }
        let response = topic.groups.apply_in(context, &command, &mut alarms);
        self.consumer_groups = self.consumer_groups - before + topic.groups.len();
        if notes_deletions && topic.groups.len() < before {
            topic.groups.note_deleted(command.group());
        }
        if makes_local(&command) && response.is_ok() {
            topic.copied.groups.remove(command.group());
        }
        if is_new && response.is_err() {
            self.topics.remove(name);
        }
        let has_workers = begins && command.group() == WORKERS && response.is_ok();
        if has_workers && Feature::ReservedQueues.is_enabled_at(effects.level()) {
            self.clear_cursor(name, &RESERVATION.into())?;
        }
        apply_timer_changes(name, alarms, effects);
        self.update_timers(name);
        self.discard_consumed(name, effects);
        Ok(encode(response))
    }

    pub(super) fn health(&self, name: &Bytes, now: u64) -> Result<TopicHealth, Refusal> {
        let topic = self.existing(name)?;
        let bounds = topic.bounds();
        let index = topic.subjects.as_ref().map(|it| &it.head.options);
        let replaces_records = topic.options.compaction.is_some()
            || index.is_some_and(|it| {
                it.allows_rollups || it.subject_records.is_some() && !it.rejects_when_subject_full
            });
        // The consumers of a copy are at its source.
        let is_copy = self.is_held(name) || topic.origin.is_some() || topic.is_mirror();
        let mut health = TopicHealth { unclaimed: 0, groups: topic.groups.health(bounds, now) };
        for group in &mut health.groups {
            group.lost.take_if(|_| replaces_records);
            group.unattended = if is_copy { 0 } else { group.unattended };
        }
        let is_queue = topic.queue.options != QueueOptions::default();
        let is_unread = is_queue && topic.groups.is_empty() && topic.cursors.is_empty();
        if !is_copy && (is_unread || topic.is_reserved()) {
            health.unclaimed = topic.groups.jobs_below(bounds.next, bounds);
        }
        Ok(health)
    }

    pub(super) fn query_groups(&self, name: &Bytes, query: &Bytes) -> Result<Bytes, Refusal> {
        let topic = self.existing(name)?;
        let groups = &topic.groups;
        let bounds = topic.bounds();
        Ok(encode(ConsumerQuery::parse(query).and_then(|query| match query {
            ConsumerQuery::CheckJob(it) => it.answer(|it| groups.check_job(&it.group, it.offset)),
            ConsumerQuery::GetGroup(it) => it.answer(|it| groups.status(&it.group, bounds)),
            ConsumerQuery::GetJobPolicy(it) => it.answer(|it| groups.job_policy(&it.group, it.max)),
            ConsumerQuery::GetObstacle(it) => {
                it.answer(|it| groups.obstacle(&it.group, it.key_hash))
            }
            ConsumerQuery::HasRecords(it) => it.answer(|it| {
                Ok(groups.is_ready(&it.group, it.member, bounds)? && self.delivers(name))
            }),
            ConsumerQuery::ListConsumers(it) => {
                it.answer(|it| groups.members(&it.group, it.from, it.max))
            }
            ConsumerQuery::ListDead(it) => {
                it.answer(|it| groups.dead_letters(&it.group, it.from.max(bounds.first), it.max))
            }
            ConsumerQuery::ListGroups(it) => {
                it.answer(|it| Ok(groups.statuses(&it.after, it.max, bounds)))
            }
            ConsumerQuery::GetJobState(it) => {
                it.answer(|it| Ok(groups.job_state(it.offset, bounds)))
            }
            ConsumerQuery::ListFailures(it) => {
                it.answer(|it| groups.failures(&it.group, it.from.max(bounds.first), it.max))
            }
            ConsumerQuery::ListOldest(it) => it.answer(|_| Ok(groups.oldest_jobs(bounds))),
            ConsumerQuery::ListDeleted(it) => it.answer(|_| Ok(groups.deleted())),
            ConsumerQuery::ListPaused(it) => it.answer(|_| Ok(groups.paused())),
            ConsumerQuery::ListPolicies(it) => it.answer(|_| Ok(groups.policies())),
            ConsumerQuery::NextPosition(it) => it.answer(|it| {
                let position =
                    groups.position_after(&String::from_utf8_lossy(&it.after), bounds.next);
                let found =
                    position.map(|it| (self.lineage(name, &it.name).unwrap_or_default(), it));
                Ok(AsPosition::encode(&found))
            }),
        })))
    }

    /// Whether a consumer group query must wait. A lagging replica may not have the topic, the
    /// consumer group or the consumer yet.
    pub(super) fn is_early(&self, topic: &Bytes, query: &Bytes) -> bool {
        let delivers = self.delivers(topic);
        let topic = self.topics.get(topic);
        match ConsumerQuery::parse(query) {
            Ok(ConsumerQuery::HasRecords(_) | ConsumerQuery::GetJobPolicy(_)) if !delivers => true,
            Ok(ConsumerQuery::HasRecords(it)) => {
                match topic.map(|topic| topic.groups.is_ready(&it.group, it.member, topic.bounds()))
                {
                    Some(Ok(is_ready)) => !is_ready,
                    Some(Err(_)) | None => !self.has_created(it.member),
                }
            }
            Ok(ConsumerQuery::GetGroup(it)) => {
                topic.is_some_and(|topic| topic.groups.has_work(&it.group, topic.bounds()))
            }
            Ok(ConsumerQuery::GetJobPolicy(it)) => topic
                .and_then(|topic| topic.groups.job_policy(&it.group, 1).ok())
                .is_none_or(|(_, deaths)| deaths.is_empty()),
            Ok(_) | Err(_) => false,
        }
    }

    /// Whether a restore [holds](HOLD) the consumer groups of a topic, or it is that of a standby.
    /// The clock stands for feature level 4.
    pub(super) fn is_held(&self, name: &Bytes) -> bool {
        let is_held = |it: &TopicState| {
            it.cursors.get(HOLD.as_bytes()).is_some_and(|at| *at != IN_USE || it.subjects.is_none())
        };
        self.has_clock() && self.topics.get(name).is_some_and(|it| is_held(it))
            || self.is_copied(name)
    }

    /// Whether a command at this feature level may deliver none of a topic's records.
    pub(super) fn withholds(&self, name: &Bytes, level: u32) -> bool {
        if Feature::HeldTopics.is_enabled_at(level) {
            !self.delivers(name)
        } else {
            self.is_held(name)
        }
    }

    /// Whether a topic is neither [held](Self::is_held), nor waits for an operator after it was
    /// [restored](RESTORED).
    pub(super) fn delivers(&self, name: &Bytes) -> bool {
        let topic = self.topics.get(name);
        !self.is_held(name) && topic.is_none_or(|it| !it.cursors.contains_key(RESTORED.as_bytes()))
    }

    /// Restarts all ack and session timeouts on the clock, after its start or a step.
    pub(super) fn restart_group_timeouts(&mut self, effects: &mut Effects) {
        let timed = self.topics.iter().filter(|(_, it)| {
            (it.groups.has_timers() || it.subjects.is_some()) && it.origin.is_none()
        });
        for name in Vec::from_iter(timed.map(|(name, _)| name.clone())) {
            if let Some(topic) = self.topics.get_mut(&name).map(Arc::make_mut) {
                topic.groups.alarms().for_each(|alarm| effects.clear_alarm(alarm.id));
                topic.groups.restart_timeouts(self.time.time);
            }
            self.update_timers(&name);
        }
    }

    pub(super) fn run_group_timers(&mut self, name: &Bytes) {
        if let Some(topic) = self.topics.get_mut(name).map(Arc::make_mut) {
            topic.groups.run_timers(self.time.time, topic.first);
            let cleaned = if topic.counts_gaps() { 0 } else { topic.cleaned };
            topic.groups.sweep(self.time, topic.bounds(), cleaned, topic.is_reserved());
        }
        self.update_timers(name);
    }

    /// Derives what the consumer groups of a topic wait for: a timer, and key scans.
    pub(super) fn update_group_timers(&mut self, name: &Bytes) {
        // Use the stored name: `name` may be a slice that would keep a whole frame alive.
        let (name, due) = match self.topics.get_key_value(name) {
            Some((stored, topic)) => {
                (stored.clone(), topic.groups.next_timer().filter(|_| topic.origin.is_none()))
            }
            None => (name.clone(), None),
        };
        self.update_key_scans(&name);
        self.timers.set(LogTimer::Groups(name), due);
    }

    /// Checks that a topic may get a consumer group without a filter.
    fn check_new_group(&self, name: &Bytes) -> Result<(), Refusal> {
        if !self.admits_groups(name, 1) {
            return Err(Refusal::GroupsFull { limit: CONSUMER_GROUPS_MAX as u64 });
        }
        let Ok((topic, index)) = self.indexed(name, 0) else { return Ok(()) };
        let options = &index.head.options;
        let count = topic.groups.len();
        if let Some(limit) = options.groups.filter(|limit| count >= *limit as usize) {
            return Err(Refusal::GroupsFull { limit: limit.into() });
        }
        let overlaps = options.retention == SubjectRetention::WorkQueue && count > 0;
        if overlaps { Err(Refusal::SubjectsOverlap) } else { Ok(()) }
    }

    /// Whether a topic may get `more` consumer groups. Those of topics with a subject index count only
    /// in the memory account.
    pub(super) fn admits_groups(&self, name: &Bytes, more: usize) -> bool {
        let indexed =
            self.topics.values().filter(|it| it.subjects.is_some()).map(|it| it.groups.len());
        let excess = (self.consumer_groups + more).saturating_sub(CONSUMER_GROUPS_MAX);
        excess == 0 || self.has_subjects(name) || excess <= indexed.sum()
    }

    pub(super) fn has_group(&self, name: &Bytes, command: &ConsumerCommand) -> bool {
        self.topics.get(name).is_some_and(|topic| topic.groups.contains(command.group()))
    }
}

/// Whether a consumer group stops following a mirror's source once it has accepted this command.
fn makes_local(command: &ConsumerCommand) -> bool {
    use ConsumerCommand::{
        ConfigureGroup, DeleteGroup, DropDead, JoinGroup, JoinUnlessDeleted, MoveGroup,
        RequeueDead, RetryRecords, SettleRecords, SkipRecords,
    };
    matches!(command, DeleteGroup(_) | DropDead(_) | JoinGroup(_) | RequeueDead(_))
        || matches!(command, ConfigureGroup(_) | JoinUnlessDeleted(_) | MoveGroup(_))
        || matches!(command, RetryRecords(_) | SettleRecords(_) | SkipRecords(_))
        || matches!(command, ConsumerCommand::RetryNow(_) | ConsumerCommand::SetJobPolicy(_))
}

/// Whether a command creates its consumer group, and so its topic, if that is missing.
pub(super) fn may_create(command: &ConsumerCommand) -> bool {
    use ConsumerCommand::{CreateGroup, CreateWithPolicy, JoinGroup, JoinUnlessDeleted};
    matches!(command, CreateGroup(_) | CreateWithPolicy(_) | JoinGroup(_) | JoinUnlessDeleted(_))
}

fn encode(response: Result<Bytes, consumers::Refusal>) -> Bytes {
    response.unwrap_or_else(|refusal| AsGroupRefusal::encode(&refusal))
}
