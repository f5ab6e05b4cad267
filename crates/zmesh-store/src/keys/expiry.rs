//! What time does to the store: the clock advances, and ticks delete what has expired or is garbage.
//!
//! A tick changes a bounded number of rows, so that other writes keep their latency while any number
//! of keys expire. Readers do not wait for it: an expired key is absent before it is deleted.
//!
//! Pure. Invariant: a tick that has work always changes something, so ticks come to an end.

use bytes::Bytes;
use zmesh_base::feature::Feature;

use crate::KvMachine;
use crate::clock::ClockReading;
use crate::draft::DraftAccess;
use crate::leases::LeaseTiming;
use crate::notifications::EXPIRED;
use crate::replica::{Effects, Stamp};
use crate::rows::layout::{MESSAGES, header_row};
use crate::timers::ExpiryTimer;

/// The number of timers that a tick runs. Their keys are scattered, so each costs many cache misses.
const TICK_TIMERS: usize = 16;
/// A tick runs one more timer for each of these milliseconds that it is late, up to the maximum. So
/// expiry keeps up with any rate of writes.
const LATENESS_STEP: u64 = 4_000;
const TICK_TIMERS_MAX: usize = 256;
/// The number of rows of garbage that a tick reclaims. They are consecutive, and so cheap.
const TICK_GARBAGE: usize = 128;
/// The number of rows after which a tick starts on no further timer. A lease is always ended whole.
const TICK_ROWS: usize = 512;

impl KvMachine {
    pub(crate) fn advance_clock(&mut self, stamp: Stamp, effects: &mut Effects) {
        self.is_first_stamp = !self.features().has(Feature::LogTime);
        let is_step = stamp.step.is_some() || self.is_first_stamp;
        if is_step {
            self.spool.postpone(stamp.time.saturating_sub(self.time.now));
        }
        self.time.now = self.time.now.max(stamp.time);
        self.pins.expire(self.time.now, &self.store);
        self.spool.expire(self.time.now);
        if is_step {
            self.time.ahead = stamp.step.unwrap_or(0).min(self.time.now);
            self.leases.restart(LeaseTiming {
                now: self.time.now,
                timers: &mut self.index.timers,
                effects,
            });
        }
    }

    pub(crate) fn run_timers(&mut self, revision: u64, effects: &mut Effects) {
        if self.is_first_stamp {
            return self.separate_shadowed(revision);
        }
        let late = self.index.timers.next(0).map_or(0, |due| self.time.now.saturating_sub(due));
        let more = usize::try_from(late / LATENESS_STEP).unwrap_or(TICK_TIMERS_MAX);
        let due =
            self.index.timers.due(self.time.now).take((TICK_TIMERS + more).min(TICK_TIMERS_MAX));
        let mut leased = Vec::new();
        let mut expired = Vec::new();
        for timer in Vec::from_iter(due.map(|(_, timer)| timer.clone())) {
            match timer {
                ExpiryTimer::Lease(_) if leased.len() >= TICK_ROWS => break,
                ExpiryTimer::Lease(lease) => {
                    let timing =
                        LeaseTiming { now: self.time.now, timers: &mut self.index.timers, effects };
                    leased.extend(self.leases.end(lease, timing).unwrap_or_default());
                }
                ExpiryTimer::Key(key) => expired.push(Bytes::copy_from_slice(key.bytes())),
            }
        }
        let reading = ClockReading::new(self.time, None);
        let mut keys = self.keyspace(&reading, DraftAccess::Upkeep);
        keys.delete_leased(&leased, EXPIRED, "expired");
        self.store.prefetch(expired.iter().flat_map(|key| [key.clone(), header_row(key)]));
        for key in &expired {
            if keys.draft.mark() < TICK_ROWS {
                keys.header(key);
            }
        }
        if self.messages_expiry().is_some_and(|expiry| expiry <= self.time.now) {
            keys.draft.remove(MESSAGES);
        }
        keys.draft.release_due(revision, self.time);
        let end = keys.draft.mark() + TICK_GARBAGE;
        while self.index.garbage > 0 && keys.draft.mark() < end && keys.reclaim(TICK_GARBAGE) {}
        let drafted = keys.draft.finish();
        self.commit_draft(revision, drafted);
    }

    pub(crate) fn next_work(&self, after: u64) -> Option<u64> {
        let needs_first_tick = !self.features().has(Feature::LogTime) && self.index.headers > 0;
        if after == 0 && (self.index.garbage > 0 || needs_first_tick) {
            Some(1)
        } else {
            let others = self.next_delayed(after).into_iter().chain(self.spool.next_expiry(after));
            let messages = self.messages_expiry().filter(|expiry| *expiry > after);
            others.chain(messages).chain(self.index.timers.next(after)).min()
        }
    }
}
