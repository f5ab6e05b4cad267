//! The attempts that count against a [`Rate`]: those that have started within its last period.
//!
//! A token bucket would allow twice the rate in some periods, which an API that counts its requests
//! refuses. So the starts are remembered. Those of one key in one slice of the period share an entry,
//! and count until a period after the end of that slice.
//!
//! Pure and deterministic. Invariant: `totals` has the sums of `entries`.

use bytes::{Bytes, BytesMut};

use super::Rate;
use crate::codec::{Malformed, Reader, Wire, Writer};
use crate::cow::Map;

/// More slices would come closer to the rate, and need more memory and more ticks of the clock.
const SLICES: u64 = 64;
/// The most entries that expire in one step.
const EXPIRED_MAX: usize = 4_096;

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct RecentStarts {
    /// The numbers of starts, by the log time at which they stop counting and by key.
    entries: Map<(u64, u64), u32>,
    totals: Map<u64, u64>,
}

impl RecentStarts {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn allows(&self, rate: Option<Rate>, key: u64) -> bool {
        rate.is_none_or(|rate| self.totals.get(&key).is_none_or(|it| *it < rate.jobs().into()))
    }

    pub(super) fn count(&mut self, rate: Option<Rate>, key: u64, now: u64) {
        let Some(period) = rate.map(Rate::period_ms) else { return };
        let slice_end = (now + 1).next_multiple_of(period.div_ceil(SLICES));
        self.add(slice_end + period, key, 1);
    }

    pub(super) fn next_expiry(&self) -> Option<u64> {
        self.entries.iter().next().map(|((expiry, _), _)| *expiry)
    }

    pub(super) fn expire(&mut self, now: u64) {
        let expired = self.entries.iter().take_while(|((expiry, _), _)| *expiry <= now);
        for ((expiry, key), starts) in Vec::from_iter(expired.take(EXPIRED_MAX).copied()) {
            self.entries.remove(&(expiry, key));
            let total = self.totals.remove(&key).map_or(0, |(_, total)| total);
            if total > starts.into() {
                self.totals.insert(key, total - u64::from(starts));
            }
        }
    }

    /// Continues on a clock that is `shift` ahead.
    pub(super) fn shift(&mut self, shift: i64) {
        self.move_expiries(|expiry| expiry.saturating_add_signed(shift));
    }

    /// Lets the starts so far count for the period of a new rate.
    pub(super) fn change_rate(&mut self, old: Option<Rate>, new: Option<Rate>, now: u64) {
        match old.map(Rate::period_ms).zip(new.map(Rate::period_ms)) {
            None => *self = Self::default(),
            Some((old, new)) if old == new => {}
            // The last slice of a long period may end much later than a short period.
            Some((old, new)) => self.move_expiries(|it| it.saturating_sub(old).min(now + 1) + new),
        }
    }

    fn move_expiries(&mut self, moved: impl Fn(u64) -> u64) {
        for ((expiry, key), starts) in std::mem::take(self).entries.iter() {
            self.add(moved(*expiry), *key, *starts);
        }
    }

    fn add(&mut self, expiry: u64, key: u64, starts: u32) {
        let earlier = self.entries.get(&(expiry, key)).copied().unwrap_or(0);
        let starts = starts.min(u32::MAX - earlier);
        self.entries.insert((expiry, key), earlier + starts);
        self.totals.insert(key, self.totals.get(&key).copied().unwrap_or(0) + u64::from(starts));
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_list(&Vec::from_iter(self.entries.iter()), |out, ((expiry, key), starts)| {
            [*expiry, *key].write(out);
            starts.write(out);
        });
    }

    pub(super) fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        let entries = input.list(|it| Ok(((it.u64()?, it.u64()?), it.u32()?)))?;
        if !entries.is_sorted_by(|one, other| one.0 < other.0) {
            return Err(Malformed);
        }
        let mut recent = Self::default();
        entries.into_iter().for_each(|((expiry, key), starts)| recent.add(expiry, key, starts));
        Ok(recent)
    }
}
