//! Counts the elements of a collection, and finds one by its position, without visiting them.
//!
//! The store knows the position of each row. The draft's changes and the trims cut a range into
//! [`RowRun`]s, and the work is that of one step per run. It does not depend on the shape of the
//! store's tree, which differs between replicas.
//!
//! Pure. A range must lie within one collection, and hold no member rows of a sorted set, because
//! trims hide those indirectly.

use std::convert::identity;
use std::iter::from_fn;
use std::ops::Range;

use super::{Draft, STEP};
use crate::kv::command::KeyRange;
use crate::rows::merge::directed;

/// Consecutive rows that exist.
enum RowRun<'a> {
    Drafted(&'a [u8]),
    /// Unchanged rows, by their positions in the store. There may be none.
    Stored(Range<usize>),
}

impl RowRun<'_> {
    fn len(&self) -> usize {
        match self {
            Self::Drafted(_) => 1,
            Self::Stored(positions) => positions.len(),
        }
    }
}

impl<'a> Draft<'a> {
    /// The number of rows in a range, or `max` if that is less. Counting starts at the given end.
    pub(crate) fn count(&self, rows: &KeyRange, is_reverse: bool, max: usize) -> usize {
        let mut runs = self.runs(rows, is_reverse);
        let mut count = 0;
        while count < max
            && let Some(run) = runs.next()
        {
            count += run.len();
        }
        count.min(max)
    }

    /// The row that follows `skip` others in a range.
    pub(crate) fn nth(&self, rows: &KeyRange, is_reverse: bool, mut skip: usize) -> Option<&[u8]> {
        let order = self.layers().0.order_of(&rows.start);
        for run in self.runs(rows, is_reverse) {
            match run {
                _ if skip >= run.len() => skip -= run.len(),
                RowRun::Drafted(row) => return Some(row),
                RowRun::Stored(at) if is_reverse => return order.nth(at.end - 1 - skip),
                RowRun::Stored(at) => return order.nth(at.start + skip),
            }
        }
        None
    }

    /// The numbers of rows in two ranges that have `total` rows together. They are counted from the
    /// outer ends in turns, so the range with fewer runs decides the work.
    pub(crate) fn count_both(&self, low: &KeyRange, high: &KeyRange, total: usize) -> [usize; 2] {
        let mut lows = self.runs(low, false);
        let mut highs = self.runs(high, true);
        let mut below = 0;
        let mut above = 0;
        loop {
            let Some(run) = lows.next() else { return [below, total.saturating_sub(below)] };
            below += run.len();
            let Some(run) = highs.next() else { return [total.saturating_sub(above), above] };
            above += run.len();
        }
    }

    fn runs(
        &self,
        rows: &KeyRange,
        is_reverse: bool,
    ) -> impl Iterator<Item = RowRun<'_>> + use<'_, 'a> {
        let parts = self.untrimmed(rows, is_reverse).filter(|part| !part.is_empty());
        parts.flat_map(move |part| self.untrimmed_runs(&part, is_reverse))
    }

    /// The runs of a range that is bounded, and neither empty nor trimmed.
    ///
    /// Each change of the draft splits the stored rows. With `a b c d` stored, `b` deleted and `cc`
    /// added, the runs are the stored `a`, the stored `c`, the drafted `cc` and the stored `d`.
    fn untrimmed_runs(
        &self,
        rows: &KeyRange,
        is_reverse: bool,
    ) -> impl Iterator<Item = RowRun<'_>> + use<'_, 'a> {
        let start = &rows.start[..];
        let end = &rows.end[..];
        let (store, changes) = self.layers();
        let order = store.order_of(start);
        let position = |row: &[u8]| order.position(row).unwrap_or_else(identity);
        // The positions of the stored rows that no run has covered yet. `None` ends the iterator,
        // immediately if the budget of work is spent.
        let mut rest = self.visit(STEP).then(|| position(start)..position(end));
        let changes = changes.range(start, end);
        let mut changes = directed(changes, is_reverse);
        // A change yields two runs: the stored rows up to it, and then its own row, which waits here.
        let mut drafted = None;
        from_fn(move || {
            if let Some(row) = drafted.take() {
                return Some(RowRun::Drafted(row));
            }
            let Range { start, end } = rest.take()?;
            let Some((row, new)) = changes.next().filter(|_| self.visit(STEP)) else {
                // No change is left, or no budget for one, so this is the last run.
                return Some(RowRun::Stored(start..end));
            };
            self.passed.set(self.passed.get() + 1);
            let (before, after) = match order.position(row) {
                // The change replaces or deletes this stored row, so neither side has it.
                Ok(at) => (start..at, at + 1..end),
                Err(at) => (start..at, at..end),
            };
            let (next, later) = if is_reverse { (after, before) } else { (before, after) };
            rest = Some(later);
            // A deletion has no row of its own.
            drafted = new.map(|_| row);
            Some(RowRun::Stored(next))
        })
    }
}
