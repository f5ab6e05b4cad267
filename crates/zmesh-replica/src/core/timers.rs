//! The state machine's timers on the leader: which command to propose, and when.
//!
//! Pure: time enters as `now`. Invariant: each id has at most one due time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use crate::machine::{Alarm, Effects};
use crate::time::Time;

/// The delay before a timer's command is proposed again if the timer was not cleared. The proposal
/// may have been lost in a leader change, or rejected because too many were pending.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The active timers, while this replica is the leader.
#[derive(Debug, Default)]
pub(crate) struct AlarmQueue {
    leads: bool,
    set: BTreeMap<u64, (Time, Bytes)>,
    due: BTreeSet<(Time, u64)>,
}

impl AlarmQueue {
    /// Starts all timers, because this replica has become the leader.
    pub(crate) fn lead(&mut self, now: Time, alarms: Vec<Alarm>) {
        self.follow();
        self.leads = true;
        for alarm in alarms {
            self.insert(alarm.id, now + alarm.after, alarm.command);
        }
    }

    /// Stops all timers, because this replica is no longer the leader.
    pub(crate) fn follow(&mut self) {
        self.leads = false;
        self.set.clear();
        self.due.clear();
    }

    /// Applies the timer changes requested by an applied command.
    pub(crate) fn take(&mut self, now: Time, effects: &mut Effects) {
        for (id, alarm) in effects.alarms.drain(..) {
            if !self.leads {
                continue;
            }
            self.remove(id);
            if let Some(alarm) = alarm {
                self.insert(id, now + alarm.after, alarm.command);
            }
        }
    }

    /// Returns the command of a timer that is due, if any.
    pub(crate) fn poll(&mut self, now: Time) -> Option<Bytes> {
        let &(_, id) = self.due.first().filter(|(due, _)| *due <= now)?;
        let (_, command) = self.remove(id)?;
        self.insert(id, now + RETRY_INTERVAL, command.clone());
        Some(command)
    }

    /// When the next timer is due.
    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        self.due.first().map(|(due, _)| *due)
    }

    fn insert(&mut self, id: u64, due: Time, command: Bytes) {
        self.set.insert(id, (due, command));
        self.due.insert((due, id));
    }

    fn remove(&mut self, id: u64) -> Option<(Time, Bytes)> {
        let (due, command) = self.set.remove(&id)?;
        self.due.remove(&(due, id));
        Some((due, command))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::from_start(Duration::from_secs(seconds))
    }

    fn alarm(id: u64, seconds: u64) -> Alarm {
        let command = Bytes::from(format!("{id} after {seconds}"));
        Alarm { id, after: Duration::from_secs(seconds), command }
    }

    fn set(timers: &mut AlarmQueue, now: Time, alarm: Alarm) {
        let mut effects = Effects::default();
        effects.set_alarm(alarm);
        timers.take(now, &mut effects);
    }

    /// Setting a timer again restarts it, and a cleared timer never fires.
    #[test]
    fn timer_fires_according_to_its_last_setting() {
        let mut timers = AlarmQueue::default();
        timers.lead(at(0), vec![alarm(1, 3), alarm(2, 3)]);
        set(&mut timers, at(2), alarm(1, 4));
        let mut effects = Effects::default();
        effects.clear_alarm(2);
        timers.take(at(2), &mut effects);
        assert_eq!(timers.poll_timeout(), Some(at(6)));
        assert_eq!(timers.poll(at(5)), None, "early");
        assert_eq!(timers.poll(at(6)).unwrap(), "1 after 4");
        assert_eq!(timers.poll(at(6)), None, "fired twice");
    }

    /// A proposal may be lost, so it is repeated until the timer is cleared.
    #[test]
    fn timer_repeats_until_it_is_cleared() {
        let mut timers = AlarmQueue::default();
        timers.lead(at(0), vec![alarm(1, 1)]);
        assert!(timers.poll(at(1)).is_some());
        assert!(timers.poll(at(2)).is_some(), "not repeated");
        let mut effects = Effects::default();
        effects.clear_alarm(1);
        timers.take(at(2), &mut effects);
        assert_eq!(timers.poll_timeout(), None);
    }

    /// Only the leader runs timers, and a new leader restarts them: they fire late, never early.
    #[test]
    fn follower_has_no_timers_and_a_new_leader_restarts_them() {
        let mut timers = AlarmQueue::default();
        set(&mut timers, at(0), alarm(1, 1));
        assert_eq!(timers.poll_timeout(), None, "a follower runs a timer");
        timers.lead(at(10), vec![alarm(1, 1)]);
        assert_eq!(timers.poll_timeout(), Some(at(11)));
        timers.follow();
        assert_eq!(timers.poll(at(20)), None);
    }
}
