//! The state machine's handling of consumer groups: their commands, queries and timers.
//!
//! Pure and deterministic.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use zmesh_base::feature::Feature;

use super::legacy::apply_timer_changes;
use super::timers::Timer;
use super::{CONSUMER_GROUPS_MAX, Changed, LogMachine};
use crate::log::command::answer::Answer;
use crate::log::command::refusal::Refusal;
use crate::log::consumers::extended::{ExtendedCommand, POLICIES_QUERY};
use crate::log::consumers::{Context, Extension};
use crate::log::consumers::{GroupCommand, GroupQuery, GroupResponse};
use crate::log::options::TopicOptions;
use crate::log::position::{HOLD, POSITION};
use crate::replica::Effects;

impl LogMachine {
    pub(super) fn group(
        &mut self,
        index: u64,
        name: &Bytes,
        command: &Bytes,
        effects: &mut Effects,
    ) -> Changed {
        let now = self.has_clock().then_some(self.time.time);
        let decoded = match now.and_then(|_| ExtendedCommand::decode(command)) {
            Some(extended) => extended.map(Extension::split),
            None => GroupCommand::decode(command).map(|command| (command, Extension::None)),
        };
        let (mut command, extension) = match decoded {
            Ok(decoded) => decoded,
            Err(refusal) => return Ok(Answer::Group(GroupResponse::Refused(refusal).encode())),
        };
        if let GroupCommand::Fetch { max, .. } = &mut command
            && self.is_held(name)
        {
            *max = 0;
        }
        let begins = matches!(command, GroupCommand::Create { .. } | GroupCommand::Join { .. });
        let is_new = begins && !self.topics.contains_key(name);
        if begins && self.consumer_groups >= CONSUMER_GROUPS_MAX && !self.has_group(name, &command)
        {
            return Err(Refusal::GroupsFull { limit: CONSUMER_GROUPS_MAX as u64 });
        }
        if is_new {
            self.insert(index, name, TopicOptions::default())?;
        }
        let topic = Arc::make_mut(self.topics.get_mut(name).ok_or(Refusal::TopicUnknown)?);
        if Feature::StaleSettlements.is_enabled_at(effects.level())
            && let Some(response) = topic.groups.refuse_former(&command)
        {
            return Ok(Answer::Group(response.encode()));
        }
        let (mut alarms, before) = (Vec::new(), topic.groups.len());
        let context = Context { index, bounds: topic.bounds(), now, extension };
        let response = topic.groups.apply_in(context, &command, &mut alarms);
        self.consumer_groups = self.consumer_groups - before + topic.groups.len();
        if makes_local(&command) && !matches!(response, GroupResponse::Refused(_)) {
            topic.copied.groups.remove(command.group());
        }
        if is_new && matches!(response, GroupResponse::Refused(_)) {
            self.topics.remove(name);
        }
        apply_timer_changes(name, alarms, effects);
        self.update_timers(name);
        Ok(Answer::Group(response.encode()))
    }

    pub(super) fn query_groups(&self, name: &Bytes, query: &Bytes) -> Changed {
        let topic = self.topics.get(name).ok_or(Refusal::TopicUnknown)?;
        if query == POLICIES_QUERY {
            return Ok(Answer::Group(topic.groups.policies()));
        }
        if let Some(after) = query.strip_prefix(&[POSITION]) {
            let mut out = BytesMut::from(&[POSITION][..]);
            if let Some(position) = topic.groups.position_after(&String::from_utf8_lossy(after)) {
                self.lineage(name, &position.name).unwrap_or_default().write(&mut out);
                position.put(&mut out);
            }
            return Ok(Answer::Group(out.freeze()));
        }
        let response = GroupQuery::decode(query).map_or_else(GroupResponse::Refused, |query| {
            topic.groups.query(topic.bounds(), &query)
        });
        let is_held = matches!(response, GroupResponse::Ready(true)) && self.is_held(name);
        let response = if is_held { GroupResponse::Ready(false) } else { response };
        Ok(Answer::Group(response.encode()))
    }

    /// Whether a consumer group query must wait. A lagging replica may not have the topic yet.
    pub(super) fn is_early(&self, topic: &Bytes, query: &Bytes) -> bool {
        let Ok(query) = GroupQuery::decode(query) else { return false };
        let may_wait = matches!(query, GroupQuery::Ready { .. });
        let topic = self.topics.get(topic).filter(|_| !self.is_held(topic));
        topic.map_or(may_wait, |topic| topic.groups.poll_query(topic.bounds(), &query).is_none())
    }

    /// Whether a restore [holds](HOLD) the consumer groups of a topic. The clock stands for feature
    /// level 4.
    pub(super) fn is_held(&self, name: &Bytes) -> bool {
        self.has_clock()
            && self.topics.get(name).is_some_and(|it| it.cursors.contains_key(HOLD.as_bytes()))
    }

    /// Restarts all ack and session timeouts on the clock, after its start or a step.
    pub(super) fn restart_group_timeouts(&mut self, effects: &mut Effects) {
        let timed = self.topics.iter().filter(|(_, topic)| topic.groups.has_timers());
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
        }
        self.update_timers(name);
    }

    /// Derives what the consumer groups of a topic wait for: a timer, and key scans.
    pub(super) fn update_group_timers(&mut self, name: &Bytes) {
        // Use the stored name: `name` may be a slice that would keep a whole frame alive.
        let (name, due) = match self.topics.get_key_value(name) {
            Some((stored, topic)) => (stored.clone(), topic.groups.next_timer()),
            None => (name.clone(), None),
        };
        self.update_key_scans(&name);
        self.timers.set(Timer::Groups(name), due);
    }

    fn has_group(&self, name: &Bytes, command: &GroupCommand) -> bool {
        self.topics.get(name).is_some_and(|topic| topic.groups.contains(command.group()))
    }
}

/// Whether a consumer group stops following a mirror's source once it has accepted this command.
fn makes_local(command: &GroupCommand) -> bool {
    use GroupCommand::{Delete, Drop, Join, Requeue, Settle};
    matches!(command, Delete { .. } | Drop { .. } | Join { .. } | Requeue { .. } | Settle { .. })
}
