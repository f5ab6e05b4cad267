//! The consumer groups of a topic as a standby receives them: only the records that have changed.
//!
//! A standby gets several cuts a second, and a queue may have a million postponed jobs. So the maps
//! by offset are reduced to the entries that differ from the last cut, and the standby completes
//! them from its own.
//!
//! ```text
//! difference  7 u8 | offset list of the cancellations | id list of the delayed jobs
//!             | list of: name text, offset list | the reduced consumer groups as in a snapshot
//! ```
//!
//! Pure. Invariant: completing a difference with its base yields exactly the later state.

use bytes::{Bytes, BytesMut};

use super::Groups;
use super::clock::GroupTimer;
use super::fields::GroupText;
use super::group::GroupState;
use crate::codec::{List, Plain, Wire};
use crate::replica::InvalidSnapshot;

const DIFFERENCE_VERSION: u8 = 7;

/// The keys at which the maps have changed.
#[derive(Wire)]
struct ChangedKeys {
    cancellations: Vec<u64>,
    delayed_jobs: Vec<u64>,
    /// The consumer groups that are not listed are whole.
    #[wire(with = List<(GroupText, Plain)>)]
    groups: Vec<(String, Vec<u64>)>,
}

impl Groups {
    /// Encodes the consumer groups for a standby that has `base`.
    pub(crate) fn encode_since(&self, base: &Self) -> Bytes {
        let mut reduced = self.clone();
        let [now, before] = [&self.cancellations, &base.cancellations];
        let cancellations = now.jobs.differences(&before.jobs);
        let delayed_jobs = now.offsets.differences(&before.offsets);
        reduced.cancellations.jobs = now.jobs.only(&cancellations);
        reduced.cancellations.offsets = now.offsets.only(&delayed_jobs);
        let mut groups = Vec::new();
        // The order of keys refers to the delivered records, and can be decoded only with them.
        let is_reducible = |group: &GroupState| {
            group.order.is_none() && group.selection.is_none() && group.clock.is_some()
        };
        reduced.groups.change_where(is_reducible, |name, group| {
            let base = base.groups.get(name).filter(|base| base.clock.is_some());
            groups.extend(base.map(|base| (name.to_owned(), group.reduce(base))));
        });
        let mut out = BytesMut::from(&[DIFFERENCE_VERSION][..]);
        ChangedKeys { cancellations, delayed_jobs, groups }.write(&mut out);
        out.extend_from_slice(&reduced.encode());
        out.freeze()
    }

    /// Decodes a snapshot, or a difference from `base`.
    pub(crate) fn decode_since(bytes: &Bytes, base: &Self) -> Result<Self, InvalidSnapshot> {
        let Some(rest) = bytes.strip_prefix(&[DIFFERENCE_VERSION]) else {
            return Self::decode(bytes);
        };
        let invalid = || InvalidSnapshot::new("the changes of the consumer groups are invalid");
        let mut input = bytes.slice_ref(rest);
        let changed = ChangedKeys::read(&mut input).map_err(|_| invalid())?;
        let mut whole = Self::decode(&input)?;
        whole.cancellations.jobs.complete(&base.cancellations.jobs, &changed.cancellations);
        whole.cancellations.offsets.complete(&base.cancellations.offsets, &changed.delayed_jobs);
        for (name, offsets) in changed.groups {
            let base = base.groups.get(&name).ok_or_else(invalid)?;
            whole.groups.get_mut(&name).ok_or_else(invalid)?.complete(base, &offsets);
        }
        Ok(whole)
    }
}

impl GroupState {
    /// Keeps only the records that differ from `base`, and returns the offsets that do.
    fn reduce(&mut self, base: &Self) -> Vec<u64> {
        let [attempts, earlier] = [&*self, base]
            .map(|it| it.notes.as_ref().map(|it| it.attempts.clone()).unwrap_or_default());
        let mut offsets = [
            self.available.differences(&base.available),
            self.delayed.differences(&base.delayed),
            self.dead.differences(&base.dead),
            self.failures.differences(&base.failures),
            attempts.differences(&earlier),
        ]
        .concat();
        offsets.sort_unstable();
        offsets.dedup();
        self.available = self.available.only(&offsets);
        self.delayed = self.delayed.only(&offsets);
        self.dead = self.dead.only(&offsets);
        self.failures = self.failures.only(&offsets);
        self.notes.iter_mut().for_each(|notes| notes.attempts = attempts.only(&offsets));
        offsets
    }

    fn complete(&mut self, base: &Self, offsets: &[u64]) {
        if let Some(clock) = &mut self.clock {
            clock.delays = base.clock.as_ref().map(|it| it.delays.clone()).unwrap_or_default();
            for (offset, it) in base.delayed.only(offsets).iter() {
                clock.cancel(it.time, GroupTimer::Delay(*offset));
            }
            self.delayed.iter().for_each(|(at, it)| clock.start(it.time, GroupTimer::Delay(*at)));
        }
        self.available.complete(&base.available, offsets);
        self.delayed.complete(&base.delayed, offsets);
        self.dead.complete(&base.dead, offsets);
        self.failures.complete(&base.failures, offsets);
        if let Some((notes, base)) = self.notes.as_mut().zip(base.notes.as_ref()) {
            notes.attempts.complete(&base.attempts, offsets);
            notes.recount();
        }
    }
}
