//! The timeouts and delays of one consumer group.
//!
//! On the replicated clock, a timer's time is the first log time at which it is due. Below feature
//! level 4 it is a round of a [`Wheel`], as in earlier releases, which replay the same commands.
//!
//! Pure and deterministic. Invariant: with a [`Clock`], the wheels are stopped, and its queue has
//! exactly the times of the consumers and of the records in flight or delayed.

use std::time::Duration;

use super::clock::{Clock, Timer};
use super::group::{State, Tried};
use super::wheel::{Wheel, WheelKind};

/// The number of a consumer group's timers that a tick runs.
const TICK_TIMERS: usize = 1_024;

impl State {
    /// Sets log time. The first call moves the timers from the wheels to the clock.
    pub(super) fn set_time(&mut self, now: u64) {
        if let Some(clock) = &mut self.clock {
            clock.now = now;
            return;
        }
        let step = WheelKind::Deliveries.step(self.options.ack_timeout);
        for delayed in self.delayed.values_mut() {
            let rounds = delayed.time.saturating_sub(self.delivery_wheel.round());
            delayed.time = due(now, step.saturating_mul(u32::try_from(rounds).unwrap_or(u32::MAX)));
        }
        (self.delivery_wheel, self.member_wheel) = (Wheel::default(), Wheel::default());
        self.restart_on_clock(now);
    }

    /// Restarts the ack and session timeouts, because consumers may have had no leader to report to.
    pub(super) fn restart_timeouts(&mut self, now: u64) {
        self.set_time(now);
        self.restart_on_clock(now);
    }

    /// Sets the clock, and derives its queue from times that are log times.
    pub(super) fn queue_timers(&mut self, now: u64) {
        let acks = self.in_flight.iter().map(|(offset, it)| (it.time, Timer::Ack(*offset)));
        let delays = self.delayed.iter().map(|(offset, it)| (it.time, Timer::Delay(*offset)));
        let sessions = self.members.iter().map(|(id, it)| (it.time, Timer::Session(*id)));
        self.clock = Some(Clock { now, queue: acks.chain(delays).chain(sessions).collect() });
    }

    /// Starts a timer that lasts `duration`, and returns its time.
    pub(super) fn start_timer(&mut self, timer: Timer, duration: Duration) -> u64 {
        match (&mut self.clock, timer) {
            (Some(clock), _) => {
                let time = due(clock.now, duration);
                clock.queue.insert((time, timer));
                time
            }
            (None, Timer::Ack(_)) => self.delivery_wheel.start(),
            (None, Timer::Delay(_)) => {
                self.delivery_wheel.round_after(duration, self.options.ack_timeout)
            }
            (None, Timer::Session(_)) => self.member_wheel.start(),
        }
    }

    pub(super) fn cancel_timer(&mut self, timer: Timer, time: u64) {
        if let Some(clock) = &mut self.clock {
            clock.queue.remove(&(time, timer));
        }
    }

    /// Runs timers that are due on the clock.
    pub(super) fn run_timers(&mut self) {
        for _ in 0..TICK_TIMERS {
            let Some(Clock { now, queue }) = &self.clock else { return };
            let Some(&(_, timer)) = queue.first().filter(|(time, _)| time <= now) else { return };
            self.fire(timer);
        }
    }

    /// Ends a round of a wheel. The command is ignored unless `round` is the current round.
    pub(super) fn end_round(&mut self, kind: WheelKind, round: u64) {
        let timers: Vec<Timer> = match kind {
            WheelKind::Deliveries if self.delivery_wheel.turn(round) => {
                let wheel = self.delivery_wheel;
                let late = self.in_flight.iter().filter(|(_, it)| kind.has_expired(it.time, wheel));
                let over = self.delayed.iter().filter(|(_, it)| it.time <= wheel.round());
                let late = late.map(|(offset, _)| Timer::Ack(*offset));
                late.chain(over.map(|(offset, _)| Timer::Delay(*offset))).collect()
            }
            WheelKind::Members if self.member_wheel.turn(round) => {
                let wheel = self.member_wheel;
                let silent = self.members.iter().filter(|(_, it)| kind.has_expired(it.time, wheel));
                silent.map(|(id, _)| Timer::Session(*id)).collect()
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

    /// The delay after a failed delivery. Without the clock there is none.
    pub(super) fn backoff(&self, tried: Tried) -> Duration {
        match self.clock {
            Some(_) => self.policy.backoff.delay(tried.tries, tried.delivery),
            None => Duration::ZERO,
        }
    }

    /// When the first timer on the clock is due.
    pub(super) fn next_timer(&self) -> Option<u64> {
        self.clock.as_ref()?.queue.first().map(|(time, _)| *time)
    }

    /// The alarms needed: each running wheel with its current round and round length.
    pub(super) fn wheels(&self) -> impl Iterator<Item = (WheelKind, u64, Duration)> {
        let kinds = [
            (WheelKind::Deliveries, self.delivery_wheel, self.options.ack_timeout),
            (WheelKind::Members, self.member_wheel, self.options.session_timeout),
        ];
        let turning = kinds.into_iter().filter(|(_, wheel, _)| wheel.is_turning());
        turning.map(|(kind, wheel, timeout)| (kind, wheel.round(), kind.step(timeout)))
    }

    fn restart_on_clock(&mut self, now: u64) {
        let ack = due(now, self.options.ack_timeout);
        self.in_flight.values_mut().for_each(|record| record.time = ack);
        let session = due(now, self.options.session_timeout);
        self.members.values_mut().for_each(|member| member.time = session);
        self.queue_timers(now);
    }

    fn fire(&mut self, timer: Timer) {
        match timer {
            Timer::Ack(offset) => {
                let Some(tried) = self.take_in_flight(offset) else { return };
                self.counts.expired += 1;
                self.abandon(offset, tried, self.backoff(tried));
            }
            Timer::Delay(offset) => {
                let Some(tried) = self.take_delayed(offset) else { return };
                self.available.insert(offset, tried);
            }
            Timer::Session(member) => {
                self.counts.lost += 1;
                self.remove_member(member, Self::backoff);
            }
        }
    }
}

/// The first log time at which `duration` has certainly passed: a stamp is rounded down.
fn due(now: u64, duration: Duration) -> u64 {
    now.saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)).saturating_add(1)
}
