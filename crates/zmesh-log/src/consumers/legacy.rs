//! The timeouts of a consumer group at feature levels 1 to 3, which have no replicated clock.
//!
//! Two [wheels](super::wheel) count rounds, and the leader's alarms propose the end of each round.
//!
//! Pure and deterministic.

use std::time::Duration;

use super::WheelKind;
use super::clock::{GroupTimer, due};
use super::group::GroupState;
use super::table::TurnWheel;
use super::wheel::Wheel;

/// A timer requested by a consumer group. The state machine converts it to an
/// [`Alarm`](crate::replica::Alarm).
#[derive(Clone, Debug, PartialEq)]
pub struct GroupAlarm {
    /// The timer id, which is unique within the Raft group. It is twice the consumer group's id,
    /// plus 0 for the delivery timer or 1 for the session timer.
    pub id: u64,
    /// The delay until the timer fires.
    pub after: Duration,
    /// The command to apply when the timer fires.
    pub command: TurnWheel,
}

/// A timer change caused by a command.
#[derive(Clone, Debug, PartialEq)]
pub enum AlarmChange {
    /// Cancels the timer with this id.
    Clear(u64),
    /// Sets a timer, replacing and restarting any timer with the same id.
    Set(GroupAlarm),
}

impl GroupState {
    /// Starts a timer that lasts `duration`, and returns its round.
    pub(super) fn start_on_wheel(&mut self, timer: GroupTimer, duration: Duration) -> u64 {
        match timer {
            GroupTimer::Ack(_) => self.delivery_wheel.start(),
            GroupTimer::Delay(_) => {
                self.delivery_wheel.round_after(duration, self.options.ack_timeout)
            }
            GroupTimer::Session(_) => self.member_wheel.start(),
        }
    }

    /// Converts the delays from rounds to log time, and stops the wheels for good.
    pub(super) fn leave_wheels(&mut self, now: u64) {
        let step = WheelKind::Deliveries.step(self.options.ack_timeout);
        let round = self.delivery_wheel.round;
        self.delayed.change_all(|delayed| {
            let rounds = delayed.time.saturating_sub(round);
            delayed.time = due(now, step.saturating_mul(u32::try_from(rounds).unwrap_or(u32::MAX)));
        });
        self.delivery_wheel = Wheel::default();
        self.member_wheel = Wheel::default();
    }

    /// Ends a round of a wheel. The command is ignored unless `round` is the current round.
    pub(super) fn end_round(&mut self, kind: WheelKind, round: u64) {
        let timers: Vec<GroupTimer> = match kind {
            WheelKind::Deliveries if self.delivery_wheel.turn(round) => {
                let wheel = self.delivery_wheel;
                let late =
                    self.in_flight.iter().filter(|(_, it)| kind.has_expired(it.time, wheel.round));
                let over = self.delayed.iter().filter(|(_, it)| it.time <= wheel.round);
                let late = late.map(|(offset, _)| GroupTimer::Ack(*offset));
                late.chain(over.map(|(offset, _)| GroupTimer::Delay(*offset))).collect()
            }
            WheelKind::Members if self.member_wheel.turn(round) => {
                let wheel = self.member_wheel;
                let silent =
                    self.members.iter().filter(|(_, it)| kind.has_expired(it.time, wheel.round));
                silent.map(|(id, _)| GroupTimer::Session(*id)).collect()
            }
            WheelKind::Deliveries | WheelKind::Members => Vec::new(),
        };
        timers.into_iter().for_each(|timer| self.fire(timer));
        self.stop_idle_wheels();
    }

    /// Stops the wheels that have nothing to time.
    pub(super) fn stop_idle_wheels(&mut self) {
        if self.in_flight.is_empty() && self.delayed.is_empty() {
            self.delivery_wheel.stop();
        }
        if self.members.is_empty() {
            self.member_wheel.stop();
        }
    }

    /// The alarms needed: each running wheel with its current round and round length.
    fn wheels(&self) -> impl Iterator<Item = (WheelKind, u64, Duration)> {
        let kinds = [
            (WheelKind::Deliveries, self.delivery_wheel, self.options.ack_timeout),
            (WheelKind::Members, self.member_wheel, self.options.session_timeout),
        ];
        let turning = kinds.into_iter().filter(|(_, wheel, _)| wheel.is_turning);
        turning.map(|(kind, wheel, timeout)| (kind, wheel.round, kind.step(timeout)))
    }
}

pub(super) fn alarms_of(name: &str, group: &GroupState) -> Vec<GroupAlarm> {
    let alarm = |(wheel, round, after): (WheelKind, u64, Duration)| GroupAlarm {
        id: group.id * 2 + u64::from(wheel.number()),
        after,
        command: TurnWheel { group: name.to_owned(), id: group.id, wheel, round },
    };
    group.wheels().map(alarm).collect()
}

/// Computes the timer changes. Round numbers are unique, so an unchanged timer is not restarted.
pub(super) fn compare(before: &[GroupAlarm], after: &[GroupAlarm], changes: &mut Vec<AlarmChange>) {
    let cleared = before.iter().filter(|old| !after.iter().any(|new| new.id == old.id));
    changes.extend(cleared.map(|old| AlarmChange::Clear(old.id)));
    let set = after.iter().filter(|new| !before.contains(new));
    changes.extend(set.cloned().map(AlarmChange::Set));
}
