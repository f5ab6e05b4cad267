//! What time does to the store: the clock advances, and ticks delete what has expired or is garbage.
//!
//! A tick changes a bounded number of rows, so that other writes keep their latency while any number
//! of keys expire. Readers do not wait for it: an expired key is absent before it is deleted.
//!
//! Pure. Invariant: a tick that has work always changes something, so ticks come to an end.

use bytes::Bytes;

use super::KvMachine;
use super::draft::Access;
use super::leases::Timing;
use super::moment::Moment;
use super::timers::Timer;
use crate::kv::layout::EXPIRIES;
use crate::replica::{Effects, Stamp};

/// The number of rows after which a tick ends. A lease is always ended whole.
const TICK_ROWS: usize = 256;

impl KvMachine {
    pub(super) fn advance_clock(&mut self, stamp: Stamp, effects: &mut Effects) {
        let is_step = stamp.step.is_some() || self.time.now == 0;
        self.time.now = self.time.now.max(stamp.time);
        self.pins.expire(self.time.now);
        if is_step {
            self.time.ahead = stamp.step.unwrap_or(0).min(self.time.now);
            self.leases.restart(Timing {
                now: self.time.now,
                timers: &mut self.index.timers,
                effects,
            });
        }
    }

    pub(super) fn run_timers(&mut self, revision: u64, effects: &mut Effects) {
        let due = self.index.timers.due(self.time.now).take(TICK_ROWS);
        let (mut leased, mut expired) = (Vec::new(), Vec::new());
        for timer in Vec::from_iter(due.map(|(_, timer)| timer.clone())) {
            match timer {
                Timer::Lease(_) if leased.len() >= TICK_ROWS => break,
                Timer::Lease(lease) => {
                    let timing =
                        Timing { now: self.time.now, timers: &mut self.index.timers, effects };
                    leased.extend(self.leases.end(lease, timing).unwrap_or_default());
                }
                Timer::Key(key) => expired.push(Bytes::copy_from_slice(key.bytes())),
            }
        }
        let moment = Moment::new(self.time, None);
        let mut keys = self.keyspace(&moment, Access::Upkeep);
        for key in &leased {
            keys.delete(key);
        }
        // Garbage gets its share, so that it is reclaimed even while keys keep expiring.
        let has_garbage = self.index.garbage > 0;
        let rows = if has_garbage { TICK_ROWS / 2 } else { TICK_ROWS };
        for key in &expired {
            if keys.draft.mark() >= rows {
                break;
            }
            keys.header(key);
        }
        while has_garbage && keys.draft.mark() < TICK_ROWS {
            let max = (TICK_ROWS - keys.draft.mark()).max(TICK_ROWS / 2);
            // The expiry index of feature level 3 is garbage too.
            let has_more = keys.draft.reclaim_trim(max)
                || keys.reclaim_collection(max)
                || keys.remove_all(EXPIRIES.into(), max) > 0;
            if !has_more {
                break;
            }
        }
        let drafted = keys.draft.finish();
        self.commit_draft(revision, drafted);
    }

    pub(super) fn next_work(&self, after: u64) -> Option<u64> {
        if after == 0 && self.index.garbage > 0 { Some(1) } else { self.index.timers.next(after) }
    }
}
