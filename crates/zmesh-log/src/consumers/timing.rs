//! The timeouts and delays of one consumer group.
//!
//! On the replicated clock, a timer's time is the first log time at which it is due. Below feature
//! level 4 it is a round of a [wheel](super::legacy).
//!
//! Pure and deterministic. Invariant: with a [`GroupClock`], the wheels are stopped, and the clock
//! has exactly the times of the consumers and of the records in flight or delayed.

use std::time::Duration;

use super::clock::{GroupClock, GroupTimer, due};
use super::group::{ANYONE, DeliveryHistory, GroupState};

/// The number of a consumer group's timers that a tick runs.
const TICK_TIMERS: usize = 1_024;
/// The least time that a new leader leaves for the verdict on a record taken without a session.
const VERDICT_GRACE: Duration = Duration::from_secs(2);

impl GroupState {
    /// Sets log time. The first call moves the timers from the wheels to the clock.
    pub(super) fn set_time(&mut self, now: u64) {
        if let Some(clock) = &mut self.clock {
            clock.now = now;
            return;
        }
        self.leave_wheels(now);
        self.queue_timers(now);
        self.restart_on_clock(now, None);
    }

    /// Restarts the ack and session timeouts, because consumers may have had no leader to report to.
    /// Without a session, nothing else returns the records of a dead taker, so those get only a grace.
    pub(super) fn restart_timeouts(&mut self, now: u64) {
        self.set_time(now);
        self.restart_on_clock(now, self.selection.is_some().then_some(VERDICT_GRACE));
    }

    /// Sets the clock, and derives its timers from times that are log times.
    pub(super) fn queue_timers(&mut self, now: u64) {
        let mut clock = GroupClock::default();
        self.delayed.iter().for_each(|(at, it)| clock.start(it.time, GroupTimer::Delay(*at)));
        self.clock = Some(clock);
        self.queue_timeouts(now);
    }

    fn queue_timeouts(&mut self, now: u64) {
        let acks = self.in_flight.iter().map(|(offset, it)| (it.time, GroupTimer::Ack(*offset)));
        let sessions = self.members.iter().map(|(id, it)| (it.time, GroupTimer::Session(*id)));
        let clock = self.clock.get_or_insert_default();
        clock.now = now;
        clock.timeouts = acks.chain(sessions).collect();
    }

    /// Starts a timer that lasts `duration`, and returns its time.
    pub(super) fn start_timer(&mut self, timer: GroupTimer, duration: Duration) -> u64 {
        let Some(clock) = &mut self.clock else { return self.start_on_wheel(timer, duration) };
        let time = due(clock.now, duration);
        clock.start(time, timer);
        time
    }

    pub(super) fn cancel_timer(&mut self, timer: GroupTimer, time: u64) {
        if let Some(clock) = &mut self.clock {
            clock.cancel(time, timer);
        }
    }

    /// Runs timers that are due on the clock.
    pub(super) fn run_timers(&mut self) {
        if let (Some(applied), Some(clock)) = (&mut self.job_policy, &self.clock) {
            applied.expire(clock.now);
        }
        for _ in 0..TICK_TIMERS {
            let Some(clock) = &self.clock else { return };
            let Some((_, timer)) = clock.first().filter(|it| it.0 <= clock.now) else { return };
            if let Some(it) = self.selection.as_mut().filter(|it| it.terms.pushes_to.is_empty()) {
                it.active_at = clock.now;
            }
            self.fire(timer);
        }
    }

    /// The delay after a failed delivery. Without the clock there is none.
    pub(super) fn backoff(&self, tried: DeliveryHistory) -> Duration {
        match self.clock {
            Some(_) => self.policy.backoff.delay(tried.tries, tried.delivery),
            None => Duration::ZERO,
        }
    }

    /// When the first timer on the clock is due.
    pub(super) fn next_timer(&self) -> Option<u64> {
        let timer = self.clock.as_ref()?.first().map(|(time, _)| time);
        let expiry = self.job_policy.as_ref().and_then(|applied| applied.next_expiry());
        timer.into_iter().chain(expiry).min()
    }

    /// With a `grace`, the ack timeouts without a session continue, for at least that long.
    pub(super) fn restart_on_clock(&mut self, now: u64, grace: Option<Duration>) {
        let mut in_flight = std::mem::take(&mut self.in_flight);
        for record in in_flight.values_mut() {
            let timeout = self.ack_timeout(record.tried);
            record.time = match grace.filter(|_| record.member == ANYONE) {
                Some(grace) => record.time.max(due(now, timeout.min(grace))),
                None => due(now, timeout),
            };
        }
        self.in_flight = in_flight;
        self.selection.iter_mut().for_each(|selection| selection.active_at = now);
        let session = due(now, self.options.session_timeout);
        self.members.values_mut().for_each(|member| member.time = session);
        self.queue_timeouts(now);
    }

    pub(super) fn fire(&mut self, timer: GroupTimer) {
        match timer {
            GroupTimer::Ack(offset) => {
                let member = self.in_flight.get(&offset).map_or(0, |record| record.member);
                let Some(tried) = self.take_in_flight(offset) else { return };
                self.counts.expired += 1;
                self.abandon(offset, tried, self.backoff(tried));
                self.note_failure(
                    offset,
                    member,
                    "it was not acknowledged within the ack timeout",
                    "",
                );
            }
            GroupTimer::Delay(offset) => _ = self.end_delay(offset),
            GroupTimer::Session(member) => {
                self.counts.lost += 1;
                self.remove_member(member, Self::backoff, "the consumer crashed or was cut off");
            }
        }
    }
}
