//! Lets the dispatchers that wait for the same pull consumer take turns.
//!
//! A new record wakes them all, and the one at the leader would always be first. A pull request asks
//! for hundreds of messages, so one worker would hoard jobs while the others are idle. Therefore
//! each dispatcher waits before it takes, and for half as long after each turn that another has won:
//!
//! ```text
//! record   A waits   B waits   C waits   taken by
//! 1        3 ms      6 ms      12 ms     A
//! 2        12 ms     3 ms      6 ms      B
//! 3        6 ms      12 ms     3 ms      C
//! ```
//!
//! A turn takes one record, and twice as many while more remain, which spreads a burst. Once that
//! exceeds what the clients ask for, there is enough for all, and the dispatcher does not wait.
//! After a pause, it starts again with one.
//!
//! Ports have different numbers of workers. So one whose workers are all busy waits longer than any
//! that has an idle one. A worker that returns every job is always idle, and would use up their
//! attempts. So returned jobs count too, until the port finishes one or has lost as many turns.
//!
//! At `max_ack_pending`, each acknowledgement admits one record, and short jobs cannot afford a turn
//! for each. So for a while after a turn, a port that is running out of jobs refills without waiting.
//!
//! Pure: time enters as `now`. The others show only in the consumer's number of exchanges, so a port
//! that dies holds up nobody.

use std::time::Duration;

use crate::log::groups::BATCH_MAX;
use crate::log::subjects::{OffsetVerdict, TakenRecords};
use crate::time::Time;

/// The wait after a turn that was won. Half of it exceeds the head start of the leader's port.
const WAIT_MAX: Duration = Duration::from_millis(12);
/// It waits that long again for each unfinished job per worker, up to this number.
const BACKLOG_MAX: usize = 8;
/// The pause after which a share no longer applies.
const SHARE_TIMEOUT: Duration = Duration::from_millis(25);
/// How long a port may refill after a turn. The wait for the next one is a small part of that.
const REFILL_TIME: Duration = Duration::from_millis(100);
/// After so many takes without an exchange of another dispatcher, it stops waiting.
const SOLE_TAKES: u8 = 3;

#[derive(Debug, Default)]
pub(super) struct PullTurns {
    /// The consumer's number of exchanges, as last seen.
    exchanges: u64,
    /// For how many more takes it assumes that others are waiting too.
    shared_takes: u8,
    /// The turns that others have won since its last take.
    losses: u32,
    /// How many records the next turn takes. Zero counts as one.
    share: usize,
    /// When that share lapses, unless the last take has left more.
    share_ends: Option<Time>,
    /// Until when it may refill, if the last take has reached `max_ack_pending`.
    refill_ends: Option<Time>,
    /// When the next turn begins, once there is something to take.
    pub(super) begins: Option<Time>,
    /// The jobs that its clients have yet to settle, and when the first of them times out.
    unsettled: usize,
    unsettled_until: Option<Time>,
    /// The jobs that they have returned. While there are any, new requests wait for a turn too.
    pub(super) returned: usize,
}

impl PullTurns {
    /// Notes how many exchanges the consumer has had, apart from one of its own that it has yet to conclude.
    pub(super) fn observe(&mut self, exchanges: u64) {
        if exchanges > self.exchanges {
            self.exchanges = exchanges;
            self.shared_takes = SOLE_TAKES;
        }
    }

    /// Notes a verdict as it arrives.
    pub(super) fn hear(&mut self, verdict: OffsetVerdict) {
        match verdict {
            OffsetVerdict::Ack => self.returned = 0,
            OffsetVerdict::Retry(_) => self.returned = BACKLOG_MAX.min(self.returned + 1),
            OffsetVerdict::Extend | OffsetVerdict::GiveUp | OffsetVerdict::Release => {}
        }
    }

    /// Counts the jobs that its clients have settled, and those that they get. A job may never be
    /// settled here, so the count starts again after `ack_wait`.
    pub(super) fn count(&mut self, settled: usize, taken: usize, ack_wait: Duration, now: Time) {
        self.unsettled = self.unsettled(now).saturating_sub(settled);
        if self.unsettled == 0 {
            self.unsettled_until = Some(now + ack_wait);
        }
        self.unsettled += taken;
    }

    /// Whether an exchange that acknowledges so many jobs needs no turn: a worker is idle after it, or
    /// would be after another like it.
    pub(super) fn may_refill(&self, finished: usize, workers: Option<usize>, now: Time) -> bool {
        let left = self.unsettled(now).saturating_sub(finished);
        let runs_out = workers.is_none_or(|it| left < it.max(finished));
        finished > 0 && runs_out && self.refill_ends > Some(now)
    }

    /// Returns how many of the wanted records it may take now. `workers` is `None` if one may be idle
    /// whatever the count, because its request has had no job.
    pub(super) fn allowance(
        &mut self,
        wanted: u32,
        workers: Option<usize>,
        has_news: bool,
        now: Time,
    ) -> u32 {
        self.refill_ends.take_if(|it| *it <= now);
        if self.begins.is_none() && self.share_ends.is_some_and(|it| it <= now) {
            self.share = 0;
        }
        let share = u32::try_from(self.share.max(1)).unwrap_or(u32::MAX);
        if self.shared_takes == 0 || share > wanted {
            self.begins = None;
            return wanted;
        }
        let backlog = workers.and_then(|it| self.unsettled(now).checked_div(it)).unwrap_or(0);
        let busy = WAIT_MAX * u32::try_from(BACKLOG_MAX.min(backlog + self.returned)).unwrap_or(0);
        let wait = busy + WAIT_MAX / 2_u32.saturating_pow(self.losses);
        self.begins = has_news.then(|| self.begins.unwrap_or(now + wait));
        if self.begins.is_some_and(|it| it <= now) { share } else { 0 }
    }

    /// Learns from an exchange of its own, which has asked for records or not.
    pub(super) fn conclude(&mut self, has_asked: bool, taken: &TakenRecords, now: Time) {
        self.observe(taken.exchanges.saturating_sub(1));
        self.exchanges = taken.exchanges;
        if !has_asked && taken.has_more {
            return;
        }
        let count = taken.records.len();
        let has_waited = self.begins.take().is_some();
        if count > 0 {
            let refill_ends = self.refill_ends;
            let is_at_limit = taken.waiting > 0 && !taken.has_more;
            self.refill_ends = is_at_limit.then(|| refill_ends.unwrap_or(now + REFILL_TIME));
            self.shared_takes = self.shared_takes.saturating_sub(refill_ends.is_none().into());
            self.losses = 0;
            self.share_ends = (!taken.has_more).then_some(now + SHARE_TIMEOUT);
        } else {
            self.share_ends.get_or_insert(now + SHARE_TIMEOUT);
            self.losses = self.losses.saturating_add(has_waited.into());
            self.returned = self.returned.saturating_sub(has_waited.into());
        }
        if taken.has_more {
            self.share = 2 * self.share.max(count).clamp(1, BATCH_MAX);
        } else if has_asked {
            self.share = count;
        }
    }

    fn unsettled(&self, now: Time) -> usize {
        if self.unsettled_until > Some(now) { self.unsettled } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::subjects::TakenRecord;

    const WANTED: u32 = 500;

    /// A consumer, and the dispatchers that wait for it. The first has a head start.
    struct Race {
        ports: Vec<PullTurns>,
        exchanges: u64,
        now: Time,
    }

    impl Race {
        fn new(ports: usize) -> Self {
            let ports = Vec::from_iter((0..ports).map(|_| PullTurns::default()));
            let mut race = Self { ports, exchanges: 0, now: Time::from_start(Duration::ZERO) };
            (0..race.ports.len()).for_each(|port| race.exchange(port, 0, 0));
            race
        }

        fn exchange(&mut self, port: usize, count: u32, left: u32) {
            self.exchanges += 1;
            let record = TakenRecord { offset: 0, time: 0, delivery: 0, tries: 1, waiting: 0 };
            let taken = TakenRecords {
                records: vec![record; count as usize],
                has_more: left > 0,
                exchanges: self.exchanges,
                ..TakenRecords::default()
            };
            self.ports[port].conclude(true, &taken, self.now);
        }

        /// Appends records. Returns how many each port takes, and the milliseconds until the last.
        fn append(&mut self, mut left: u32) -> (Vec<u32>, u32) {
            let mut shares = vec![0; self.ports.len()];
            let mut waited = 0;
            let mut has_news = vec![true; shares.len()];
            self.ports.iter_mut().for_each(|it| it.observe(self.exchanges));
            while has_news.contains(&true) {
                for (port, has_news) in has_news.iter_mut().enumerate() {
                    let allowed = self.ports[port].allowance(WANTED, Some(1), *has_news, self.now);
                    if *has_news && allowed > 0 {
                        let count = allowed.min(left);
                        left -= count;
                        shares[port] += count;
                        self.exchange(port, count, left);
                        *has_news = left > 0;
                    }
                }
                self.now = self.now + Duration::from_millis(1);
                waited += u32::from(left > 0);
            }
            (shares, waited)
        }
    }

    #[test]
    fn single_records_go_round() {
        for ports in 2..=5 {
            let mut race = Race::new(ports);
            let mut totals = vec![0; ports];
            for _ in 0..ports * 10 {
                totals.iter_mut().zip(race.append(1).0).for_each(|(total, it)| *total += it);
            }
            assert_eq!(totals, vec![10; ports]);
        }
    }

    #[test]
    fn busy_port_yields_until_its_job_is_settled_or_times_out() {
        let ack_wait = Duration::from_secs(30);
        for is_settled in [false, true] {
            let mut race = Race::new(2);
            race.ports[0].count(0, 1, ack_wait, race.now);
            (0..5).for_each(|_| assert_eq!(race.append(1).0, [0, 1]));
            if is_settled {
                race.ports[0].count(1, 0, ack_wait, race.now);
            } else {
                race.now = race.now + ack_wait;
            }
            assert_eq!(race.append(1).0, [1, 0]);
        }
    }

    #[test]
    fn port_loses_a_turn_for_each_job_that_it_has_returned() {
        let mut race = Race::new(2);
        (0..3).for_each(|_| race.ports[0].hear(OffsetVerdict::Retry(Duration::ZERO)));
        (0..3).for_each(|_| assert_eq!(race.append(1).0, [0, 1]));
        assert_eq!(race.append(1).0, [1, 0]);
    }

    #[test]
    fn port_that_runs_out_of_jobs_refills_for_a_while() {
        let Race { mut ports, now, .. } = Race::new(2);
        let record = TakenRecord { offset: 0, time: 0, delivery: 0, tries: 1, waiting: 0 };
        let mut taken = TakenRecords { records: vec![record; 10], ..TakenRecords::default() };
        let port = &mut ports[0];
        port.count(0, 10, Duration::from_secs(30), now);
        port.conclude(true, &taken, now);
        assert!(!port.may_refill(10, Some(1), now), "below the limit, it would hoard a burst");
        taken.waiting = 1;
        port.conclude(true, &taken, now);
        let refilling = |workers| (0..=10).find(|it| port.may_refill(*it, workers, now));
        assert_eq!([Some(1), Some(8), None].map(refilling), [Some(6), Some(3), Some(1)]);
        // A refill that ends late does not start the time again.
        let late = now + REFILL_TIME;
        port.conclude(true, &taken, late);
        assert!(!port.may_refill(10, Some(1), late));
        port.allowance(WANTED, Some(1), true, late);
        port.conclude(true, &taken, late);
        assert!(port.may_refill(10, Some(1), late));
    }

    #[test]
    fn burst_is_spread() {
        let (shares, _) = Race::new(3).append(300);
        assert!(shares.iter().all(|it| (50..=150).contains(it)), "{shares:?}");
    }

    #[test]
    fn burst_after_a_backlog_is_spread_too() {
        let mut race = Race::new(3);
        race.append(100_000);
        race.now = race.now + SHARE_TIMEOUT;
        let (shares, _) = race.append(30);
        assert!(shares.iter().all(|it| (5..=15).contains(it)), "{shares:?}");
    }

    #[test]
    fn backlog_is_not_taken_in_turns() {
        let (_, waited) = Race::new(3).append(1_000_000);
        assert!(waited < 1_000_000 / WANTED / 2, "{waited} ms");
    }

    #[test]
    fn sole_dispatcher_does_not_wait() {
        assert_eq!(Race::new(1).append(300), (vec![300], 0));
        let mut race = Race::new(2);
        race.ports.pop();
        (0..SOLE_TAKES).for_each(|_| assert_ne!(race.append(1).1, 0));
        assert_eq!(race.append(300), (vec![300], 0));
    }
}
