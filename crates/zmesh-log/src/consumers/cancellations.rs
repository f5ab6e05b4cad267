//! The cancelled jobs of a topic, and the offsets that its delayed jobs have got.
//!
//! Both belong to the topic, because a job can be cancelled before any consumer group exists. A
//! consumer group passes a cancelled record when it would deliver it.
//!
//! A delayed job is a scheduled record, which gets its offset only when it is due. Its producer
//! knows only the id, so the offset is remembered until the job is finished. The same goes for a job
//! from the outbox, whose producer knows only its [token](JobPlace::of_token).
//!
//! Pure and deterministic. Invariants: a cancellation outlasts its record; `sweep` is set exactly
//! while there are entries.

use super::offset_map::OffsetMap;
use crate::codec::Wire;
use crate::log::jobs::JobPlace;

/// Sets the key of a scheduled record apart from offsets, which are lower.
pub(super) const SCHEDULED: u64 = 1 << 63;
/// The time between two sweeps in milliseconds.
const SWEEP_INTERVAL: u64 = 60_000;

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Cancellations {
    /// By the [key](key_of) of the job's place.
    pub(super) jobs: OffsetMap<Cancellation>,
    /// By the id of the scheduled record, or by the place of the token.
    pub(super) offsets: OffsetMap<u64>,
    pub(super) sweep: Option<ExpirySweep>,
}

/// Times are wall times.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub(crate) struct Cancellation {
    pub(crate) tries: u32,
    pub(crate) time: u64,
    /// Until when the status of the job is kept.
    pub(crate) until: u64,
}

/// The next step of the search for entries that have expired.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub(super) struct ExpirySweep {
    /// In log time.
    pub(super) due: u64,
    /// The next key of `jobs`, and that of `offsets`.
    pub(super) from: [u64; 2],
}

impl Cancellations {
    pub(super) fn contains(&self, offset: u64) -> bool {
        self.jobs.contains_key(&offset)
    }

    pub(super) fn get(&self, place: JobPlace) -> Option<&Cancellation> {
        self.jobs.get(&key_of(place))
    }

    /// The number of cancelled records in a range of offsets.
    pub(super) fn count(&self, from: u64, until: u64) -> u64 {
        self.jobs.count_below(until.min(SCHEDULED)).saturating_sub(self.jobs.count_below(from))
    }

    pub(super) fn from(&self, place: JobPlace) -> impl Iterator<Item = (JobPlace, &Cancellation)> {
        self.jobs.range(key_of(place)..).map(|(key, it)| (place_of(*key), it))
    }

    /// Continues the sweep on another cluster's clock.
    pub(super) fn resume(&mut self, now: u64) {
        self.sweep.iter_mut().for_each(|sweep| sweep.due = now + SWEEP_INTERVAL);
    }

    pub(super) fn plan_sweep(&mut self, now: u64) {
        self.sweep.get_or_insert(ExpirySweep { due: now + SWEEP_INTERVAL, from: [0; 2] });
    }
}

pub(super) const fn key_of(place: JobPlace) -> u64 {
    match place {
        JobPlace::Offset(offset) => offset & !SCHEDULED,
        JobPlace::Scheduled(id) => id | SCHEDULED,
    }
}

const fn place_of(key: u64) -> JobPlace {
    if key < SCHEDULED { JobPlace::Offset(key) } else { JobPlace::Scheduled(key - SCHEDULED) }
}
