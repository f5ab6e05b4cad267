//! What time does to the log: stamps advance the clock, and ticks run the timers that are due.
//!
//! From feature level 4, the leader stamps every command with log time, and proposes a tick when a
//! [timer](super::timers) is due. Until the first stamp, the leader's [alarms](super::legacy)
//! propose commands instead.
//!
//! Record age is counted in seconds of log time, without the steps of that clock. It is therefore
//! unaffected by system time changes, and pauses while there is no leader. Below feature level 5, it
//! also loses the part of its own step that has passed whenever that step changes.
//!
//! Pure. Invariant: a tick moves or cancels each timer that it runs, or does a part of its work, so
//! ticks come to an end.

use bytes::Bytes;
use zmesh_base::feature::Feature;
use zmesh_commands::internals::*;

use super::legacy::{CLOCK_TIMER, apply_timer_changes};
use super::timers::LogTimer;
use super::{LogMachine, STEP_MAX};
use crate::log::options::TopicOptions;
use crate::replica::{Effects, Stamp};

/// Steps per shortest age limit. A step is at least one second.
const STEPS_IN_AGE: u32 = 8;
/// The number of timers that a tick runs, so that other commands keep their latency.
const TICK_TIMERS: usize = 64;

impl LogMachine {
    /// Whether a stamp was applied. Only then is `self.time` valid, and are timers run.
    pub(super) fn has_clock(&self) -> bool {
        self.time.time > 0
    }

    /// The time of the wall clocks at the last stamp.
    pub(super) fn wall(&self) -> u64 {
        self.time.time - self.time.ahead
    }

    pub(super) fn advance_clock(&mut self, stamp: Stamp, effects: &mut Effects) {
        let is_first = !self.has_clock();
        let counted = self.uncounted_age(self.step(), effects).filter(|_| stamp.step.is_some());
        self.time.time = self.time.time.max(stamp.time);
        if is_first {
            effects.clear_alarm(CLOCK_TIMER);
        }
        if is_first || stamp.step.is_some() {
            self.time.ahead = stamp.step.unwrap_or(0).min(self.time.time);
            self.resume_age(counted, effects);
            self.restart_group_timeouts(effects);
        } else if self.timers.get(&LogTimer::Age).is_some_and(|due| due <= self.time.time)
            && let Some(elapsed) = self.uncounted_age(self.step(), effects)
        {
            // This comes before the command, whose records must not look older than they are.
            self.resume_age(Some(elapsed), effects);
        }
    }

    /// Applies the tick at log index `_index`.
    pub(super) fn run_timers(&mut self, _index: u64, effects: &mut Effects) {
        for timer in Vec::from_iter(self.timers.due(self.time.time).take(TICK_TIMERS).cloned()) {
            match timer {
                LogTimer::Age => self.age_by(self.step().unwrap_or(0), effects),
                LogTimer::Groups(topic) => self.run_group_timers(&topic),
                LogTimer::Scheduled(topic) => self.mark_due(&topic),
                LogTimer::Subjects(topic) => self.run_index_timers(&topic),
            }
        }
    }

    /// Derives the timers of a topic from its state, or cancels them if it does not exist. Call it
    /// after a change that may have moved one.
    pub(super) fn update_timers(&mut self, name: &Bytes) {
        self.update_group_timers(name);
        self.update_schedule_timer(name);
        self.update_catalog(name);
    }

    /// Updates a topic's age limit, and the age timer if its step changes.
    pub(super) fn update_age_limit(
        &mut self,
        name: &Bytes,
        options: TopicOptions,
        effects: &mut Effects,
    ) {
        let before = self.step();
        self.ages.set(name, options.shortest_seconds());
        if self.step() != before {
            self.resume_age(self.uncounted_age(before, effects), effects);
        }
    }

    /// The milliseconds since record age last advanced, in steps of this length.
    fn uncounted_age(&self, step: Option<u32>, effects: &Effects) -> Option<u64> {
        let due = self
            .timers
            .get(&LogTimer::Age)
            .filter(|_| self.has(Feature::ContinuousAge, effects))?;
        Some((self.time.time + u64::from(step?) * 1_000).saturating_sub(due))
    }

    /// Counts the time that has `elapsed`, and starts the next step.
    fn resume_age(&mut self, elapsed: Option<u64>, effects: &mut Effects) {
        let Some(elapsed) = elapsed else { return self.restart_age_step(effects) };
        if elapsed >= 1_000 {
            self.advance_age(u32::try_from(elapsed / 1_000).unwrap_or(u32::MAX), effects);
        }
        let start = self.time.time - elapsed % 1_000;
        self.timers.set(LogTimer::Age, self.step().map(|step| start + u64::from(step) * 1_000));
    }

    /// The step of record age in seconds, or `None` if no topic has an age limit.
    pub(super) fn step(&self) -> Option<u32> {
        self.ages.shortest().map(|age| (age / STEPS_IN_AGE).clamp(1, STEP_MAX))
    }

    pub(super) fn age_by(&mut self, step: u32, effects: &mut Effects) {
        self.advance_age(step.min(STEP_MAX), effects);
        self.restart_age_step(effects);
    }

    fn advance_age(&mut self, seconds: u32, effects: &mut Effects) {
        self.clock = self.clock.saturating_add(seconds);
        let due = self.topics.iter().filter(|(_, topic)| topic.is_due(self.clock));
        for name in due.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.drop_aged(&name, effects);
        }
    }

    fn drop_aged(&mut self, name: &Bytes, effects: &mut Effects) {
        let clock = self.clock;
        let mut alarms = Vec::new();
        let expired = self.with(name, |topic| {
            topic.trim_to_age(clock);
            topic.groups.trim(topic.first, &mut alarms);
        });
        if expired.is_ok() {
            apply_timer_changes(name, alarms, effects);
            self.update_timers(name);
        }
    }

    pub(super) fn restart_age_step(&mut self, effects: &mut Effects) {
        if self.has_clock() {
            let due = self.step().map(|step| self.time.time + u64::from(step) * 1_000);
            return self.timers.set(LogTimer::Age, due);
        }
        self.restart_age_alarm(effects);
    }
}
