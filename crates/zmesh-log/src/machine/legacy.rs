//! Time at feature levels 1 to 3, which have no replicated clock: the leader's [`Alarm`]s propose
//! the commands that advance record age and the wheels of consumer groups.
//!
//! Pure and deterministic.

use std::time::Duration;

use bytes::Bytes;

use super::LogMachine;
use crate::codec::Row;
use crate::consumers::{AlarmChange, GroupAlarm};
use crate::log::table::{AdvanceAge, ChangeGroups};
use crate::replica::{Alarm, Effects};

/// The id of the alarm that advances record age.
pub(super) const CLOCK_TIMER: u64 = 0;

impl LogMachine {
    /// Applies the command of the age alarm, unless age has advanced since the alarm was set.
    pub(super) fn age_on_alarm(&mut self, seen: u32, step: u32, effects: &mut Effects) {
        match (self.has_clock(), seen == self.clock) {
            (true, _) => {}
            (false, true) => self.age_by(step, effects),
            (false, false) => self.restart_age_step(effects),
        }
    }

    fn age_alarm(&self) -> Option<Alarm> {
        let step = self.step().filter(|_| !self.has_clock())?;
        let command = AdvanceAge { seen: self.clock, step }.request().ok()?;
        Some(Alarm { id: CLOCK_TIMER, after: Duration::from_secs(step.into()), command })
    }

    pub(super) fn restart_age_alarm(&self, effects: &mut Effects) {
        match self.age_alarm() {
            Some(alarm) => effects.set_alarm(alarm),
            None => effects.clear_alarm(CLOCK_TIMER),
        }
    }

    pub(super) fn all_alarms(&self) -> Vec<Alarm> {
        let of_groups = self.topics.iter().flat_map(|(name, topic)| {
            topic.groups.alarms().filter_map(|alarm| wrap_timer(name, &alarm))
        });
        self.age_alarm().into_iter().chain(of_groups).collect()
    }
}

/// Wraps a consumer group timer in a log command.
pub(super) fn wrap_timer(name: &Bytes, alarm: &GroupAlarm) -> Option<Alarm> {
    // The topic exists, so its name is valid.
    let topic = name.clone().try_into().ok()?;
    let command = ChangeGroups { topic, command: alarm.command.request().ok()? }.request().ok()?;
    Some(Alarm { id: alarm.id, after: alarm.after, command })
}

pub(super) fn apply_timer_changes(name: &Bytes, changes: Vec<AlarmChange>, effects: &mut Effects) {
    for change in changes {
        match change {
            AlarmChange::Clear(id) => effects.clear_alarm(id),
            AlarmChange::Set(alarm) => {
                if let Some(alarm) = wrap_timer(name, &alarm) {
                    effects.set_alarm(alarm);
                }
            }
        }
    }
}
