//! Snapshot retention: which snapshots are kept, how far the log may be compacted, and which
//! snapshot followers are offered.
//!
//! A self-contained state machine needs two snapshots: the newest and, while the disk has space,
//! the previous one in case the newest is corrupt. Other state machines refer to log entries; the
//! oldest such entry is the low-water mark. Every replica needs the entries from that mark on,
//! including a replica that starts from a snapshot. One snapshot from before the low-water mark
//! (S0) is therefore kept, and is offered to followers:
//!
//! ```text
//!        S0   low-water mark    S1          S2          S3       now
//! -------|-----------|----------|-----------|-----------|---------> log
//!        compacted up to here   kept, so that one of them is the next S0
//! ```
//!
//! The state in S0 may refer to entries before S0, which a replica that starts from S0 lacks. This
//! is harmless: the low-water mark has since moved past S0 and never decreases, so these references
//! are gone once the replica has caught up.
//!
//! The snapshots between S0 and the newest only determine the steps in which disk space is freed, so
//! some of them are dropped. On a full disk, the records of one step are relocated before its space
//! returns, so the steps must stay small.
//!
//! Pure. Invariant: the snapshots are sorted by index, and their indexes are distinct.

use crate::consensus::Snapshot;
use crate::wal::Point;

/// The number of snapshots beyond which the most closely spaced ones are dropped.
const KEPT_MAX: usize = 16;
/// That leaves no more than one of this many parts of the log between two of them, so up to twice
/// as many snapshots stay.
const LOG_PARTS: u64 = 16;

/// The snapshots on disk, and the policy for keeping and offering them.
#[derive(Debug, Default)]
pub(super) struct Retention {
    kept: Vec<KeptSnapshot>,
    /// Whether disk space is so low that only one snapshot is kept.
    is_low_on_space: bool,
    /// The index of the snapshot up to which compaction was last requested.
    compacted: u64,
    /// The size of the log from the low-water mark on.
    log_bytes: u64,
    /// The index of the last [barrier](crate::StateMachine::last_barrier), whose snapshot must become S0.
    pub(super) barrier: Option<u64>,
}

#[derive(Debug)]
struct KeptSnapshot {
    point: Point,
    /// The size and checksum of the snapshot file, once verified.
    file: Option<Snapshot>,
    /// The size of the log after it, when that was last measured.
    later_bytes: u64,
    /// The largest size that the step which it ends was measured to have.
    step_bytes: u64,
}

/// The snapshot to offer to followers that need compacted entries.
#[derive(Debug, PartialEq)]
pub(super) enum Offered<'a> {
    /// No snapshot is old enough to preserve the entries that the state machine refers to.
    Nothing,
    /// The snapshot at this point can be offered once its file has been verified.
    Unverified(Point),
    /// This snapshot is verified and can be offered.
    Verified(&'a Snapshot),
}

impl KeptSnapshot {
    const fn new(point: Point, file: Option<Snapshot>) -> Self {
        Self { point, file, later_bytes: 0, step_bytes: 0 }
    }

    /// The distance to a later snapshot: in bytes, and then in entries.
    fn distance(&self, later: &Self) -> (u64, u64) {
        (self.later_bytes.saturating_sub(later.later_bytes), later.point.index - self.point.index)
    }
}

impl Retention {
    pub(super) fn new(older: Vec<Point>, newest: Option<Snapshot>) -> Self {
        let mut kept: Vec<_> =
            older.into_iter().map(|point| KeptSnapshot::new(point, None)).collect();
        kept.extend(newest.map(|file| KeptSnapshot::new(file.point, Some(file))));
        assert!(kept.is_sorted_by(|a, b| a.point.index < b.point.index), "snapshots in order");
        Self { kept, ..Self::default() }
    }

    /// Adds the newest snapshot, replacing any snapshot at the same index.
    pub(super) fn put(&mut self, snapshot: Snapshot) {
        let point = snapshot.point;
        self.kept.retain(|kept| kept.point.index < point.index);
        self.kept.push(KeptSnapshot::new(point, Some(snapshot)));
    }

    /// Sets whether disk space is too low for more than the newest snapshot.
    pub(super) fn set_low_on_space(&mut self, is_low_on_space: bool) {
        self.is_low_on_space = is_low_on_space;
    }

    /// Measures the log, given its size from an index on.
    pub(super) fn measure(&mut self, bytes_since: impl Fn(u64) -> u64) {
        self.log_bytes = bytes_since(0);
        let mut before = self.log_bytes;
        for kept in &mut self.kept {
            kept.later_bytes = bytes_since(kept.point.index + 1);
            kept.step_bytes = kept.step_bytes.max(before.saturating_sub(kept.later_bytes));
            before = kept.later_bytes;
        }
    }

    /// The free space with which the whole log can be relocated. The first step also returns its
    /// part before the low-water mark, which the later steps can then use.
    pub(super) fn relocation_bytes(&self) -> u64 {
        let first = self.kept.iter().find(|kept| kept.later_bytes < self.log_bytes);
        let Some(first) = first else { return self.step_bytes() };
        let left = self.log_bytes - first.later_bytes;
        left.max(self.step_bytes().saturating_sub(first.step_bytes.saturating_sub(left)))
    }

    /// An upper bound on the steps in which the log is freed, now and after further snapshots are
    /// dropped.
    fn step_bytes(&self) -> u64 {
        let marks = || self.kept.iter().map(|kept| kept.later_bytes);
        let steps = [self.log_bytes].into_iter().chain(marks()).zip(marks().chain([0]));
        steps.map(|(from, to)| from.saturating_sub(to)).fold(self.log_bytes / LOG_PARTS, u64::max)
    }

    /// Keeps only `snapshot`, because the log now starts after it.
    pub(super) fn begin_with(&mut self, snapshot: Snapshot) {
        self.kept.clear();
        self.put(snapshot);
    }

    /// Drops obsolete snapshots. Returns the snapshot up to which the log may be compacted, if any.
    pub(super) fn prune(&mut self, low_water: Option<u64>) -> Option<Point> {
        let base = self.base(low_water);
        self.kept.drain(..base.unwrap_or(0));
        while self.kept.len() > KEPT_MAX {
            // The first two end the step that is being freed, and the last two are always needed.
            let between = 2..self.kept.len() - 2;
            let between = between.filter(|at| Some(self.kept[*at].point.index) != self.barrier);
            let gap = |at: &usize| self.kept[at - 1].distance(&self.kept[at + 1]);
            let is_small = |at: &usize| gap(at).0 <= self.log_bytes / LOG_PARTS;
            let Some(closest) = between.min_by_key(gap).filter(is_small) else { break };
            self.kept.remove(closest);
        }
        let compacted = base.map(|_| self.kept[0].point);
        self.compacted = compacted.map_or(self.compacted, |compacted| compacted.index);
        compacted
    }

    /// Whether [`Self::prune`] would advance the compaction point.
    pub(super) fn needs_pruning(&self, low_water: Option<u64>) -> bool {
        let Some(base) = self.base(low_water) else { return false };
        // On a full disk or after a barrier, the log before the oldest snapshot is compacted even if
        // no snapshot is dropped.
        let is_urgent = self.is_low_on_space || self.barrier.is_some();
        base > 0 || (is_urgent && self.kept[0].point.index > self.compacted)
    }

    /// The snapshot for a follower that needs compacted entries: the newest one that precedes every
    /// entry the state machine refers to.
    pub(super) fn offered(&self, low_water: Option<u64>) -> Offered<'_> {
        match self.below(low_water).map(|at| &self.kept[at]) {
            Some(KeptSnapshot { file: Some(snapshot), .. }) => Offered::Verified(snapshot),
            Some(KeptSnapshot { point, file: None, .. }) => Offered::Unverified(*point),
            None => Offered::Nothing,
        }
    }

    /// Size and checksum of the snapshot at this point, if they are known.
    pub(super) fn file(&self, point: Point) -> Option<&Snapshot> {
        self.kept.iter().find(|kept| kept.point == point)?.file.as_ref()
    }

    /// Marks a file as possibly corrupt, so that it is verified again.
    pub(super) fn suspect(&mut self, point: Point) {
        self.set_file(point, None);
    }

    /// Records that a file was verified as intact.
    pub(super) fn found(&mut self, snapshot: Snapshot) {
        self.set_file(snapshot.point, Some(snapshot));
    }

    /// Drops a snapshot whose file failed verification.
    pub(super) fn lost(&mut self, point: Point) {
        self.kept.retain(|kept| kept.point != point);
    }

    /// The points of all snapshots.
    pub(super) fn points(&self) -> impl Iterator<Item = Point> + '_ {
        self.kept.iter().map(|kept| kept.point)
    }

    fn set_file(&mut self, point: Point, file: Option<Snapshot>) {
        if let Some(kept) = self.kept.iter_mut().find(|kept| kept.point == point) {
            kept.file = file;
        }
    }

    /// The position of the snapshot up to which the log may be compacted. That snapshot precedes
    /// the low-water mark. It is normally no later than the second newest, so that a corrupt newest
    /// snapshot loses no data. On a full disk the newest is allowed, because keeping two would
    /// leave no space for the next snapshot and so prevent compaction.
    fn base(&self, low_water: Option<u64>) -> Option<usize> {
        let kept_min = if self.is_low_on_space { 1 } else { 2 };
        let last = self.kept.len().checked_sub(kept_min)?;
        Some(self.below(low_water)?.min(last))
    }

    fn below(&self, low_water: Option<u64>) -> Option<usize> {
        self.kept
            .iter()
            .rposition(|kept| low_water.is_none_or(|low_water| kept.point.index < low_water))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::consensus::membership::Membership;

    fn point(index: u64) -> Point {
        Point { index, term: 1 }
    }

    fn snapshot(index: u64) -> Snapshot {
        Snapshot { point: point(index), membership: Membership::none(), bytes: 1, checksum: 2 }
    }

    fn indexes(retention: &Retention) -> Vec<u64> {
        retention.points().map(|point| point.index).collect()
    }

    fn retention(indexes: impl IntoIterator<Item = u64>) -> Retention {
        let mut retention = Retention::default();
        indexes.into_iter().for_each(|index| retention.put(snapshot(index)));
        retention
    }

    /// A self-contained state machine needs its newest snapshot and one fallback.
    #[test]
    fn without_a_low_water_mark_two_are_kept_and_the_newest_is_offered() {
        let mut retention = retention([10]);
        assert_eq!(
            retention.prune(None),
            None,
            "the log is the only fallback for a single snapshot"
        );
        retention.put(snapshot(20));
        retention.put(snapshot(30));
        assert_eq!(retention.prune(None), Some(point(20)));
        assert_eq!(indexes(&retention), [20, 30]);
        assert_eq!(retention.offered(None), Offered::Verified(&snapshot(30)));
        retention.put(snapshot(30));
        assert_eq!(indexes(&retention), [20, 30], "a snapshot at the same point replaces it");
    }

    /// On a full disk, only the newest snapshot and the later entries are kept. The low-water mark
    /// still applies.
    #[test]
    fn without_space_one_is_kept() {
        let mut retention = retention([10, 20, 30]);
        retention.set_low_on_space(true);
        assert!(retention.needs_pruning(None));
        assert_eq!(retention.prune(Some(25)), Some(point(20)));
        assert_eq!(retention.prune(None), Some(point(30)));
        assert_eq!(indexes(&retention), [30]);
        retention.set_low_on_space(false);
        assert_eq!(retention.prune(None), None, "the next one will be the second");

        let mut first = self::retention([10]);
        assert!(!first.needs_pruning(None));
        first.set_low_on_space(true);
        assert!(first.needs_pruning(None), "the log before it can go");
        assert_eq!(first.prune(None), Some(point(10)));
        assert!(!first.needs_pruning(None));
    }

    /// Entries from the low-water mark on must stay in the log, including on a new replica.
    #[test]
    fn log_and_offered_snapshot_start_before_the_low_water_mark() {
        let mut retention = retention([10, 20, 30, 40]);
        assert_eq!(
            retention.prune(Some(10)),
            None,
            "entry 10 is needed, so nothing may be compacted"
        );
        assert_eq!(retention.offered(Some(10)), Offered::Nothing);
        assert_eq!(indexes(&retention), [10, 20, 30, 40]);
        assert!(retention.needs_pruning(Some(21)) && !retention.needs_pruning(Some(20)));
        assert_eq!(retention.prune(Some(21)), Some(point(20)));
        assert_eq!(indexes(&retention), [20, 30, 40]);
        assert_eq!(retention.offered(Some(21)), Offered::Verified(&snapshot(20)));
        assert_eq!(
            retention.prune(Some(99)),
            Some(point(30)),
            "a damaged newest one loses nothing"
        );
        assert_eq!(retention.offered(Some(99)), Offered::Verified(&snapshot(40)));
    }

    /// At startup only the newest snapshot is verified, but any offered snapshot must be intact.
    #[test]
    fn unverified_and_suspect_files_are_verified_before_they_are_offered() {
        let mut retention = Retention::new(vec![point(10), point(20)], Some(snapshot(30)));
        assert_eq!(retention.offered(Some(25)), Offered::Unverified(point(20)));
        assert_eq!(retention.file(point(20)), None);
        retention.found(snapshot(20));
        assert_eq!(retention.offered(Some(25)), Offered::Verified(&snapshot(20)));
        retention.suspect(point(20));
        assert_eq!(retention.offered(Some(25)), Offered::Unverified(point(20)));
        retention.lost(point(20));
        assert_eq!(
            retention.offered(Some(25)),
            Offered::Unverified(point(10)),
            "an older one will do"
        );
        retention.found(snapshot(20));
        assert_eq!(indexes(&retention), [10, 30], "a dropped snapshot stays dropped");
    }

    /// Otherwise, a relocation that ends within a step would not give all of its gain to records.
    #[test]
    fn dropped_part_of_the_first_step_counts_towards_the_later_ones() {
        let mut retention = retention([0, 10, 20, 30]);
        let mut needed = |low_water: u64| {
            retention.measure(|index| 31 - index.max(low_water));
            retention.relocation_bytes()
        };
        assert_eq!([1, 5, 10, 11, 17].map(&mut needed), [10, 6, 1, 10, 4]);
    }

    proptest! {
        /// However the low-water mark advances, the snapshot count is bounded, the log covers the
        /// mark and the second newest snapshot, and the offered snapshot precedes the mark.
        #[test]
        fn low_water_mark_and_fallback_are_always_covered(
            steps in prop::collection::vec((1u64..100, prop::option::of(0u64..100)), 1..200),
        ) {
            let mut retention = Retention::default();
            let mut now = 1;
            let mut low_water = 2;
            let mut compacted = 1;
            for (entries, rise) in steps {
                now += entries;
                let before = retention.points().last();
                retention.put(snapshot(now));
                low_water = rise.map_or(low_water, |rise| (low_water + rise).min(now + 1));
                if let Some(base) = retention.prune(Some(low_water)) {
                    compacted = base.index;
                }
                prop_assert!(retention.kept.len() <= KEPT_MAX);
                prop_assert!(compacted < low_water, "the log has lost entries that are needed");
                prop_assert!(before.is_none_or(|before| compacted <= before.index));
                prop_assert!(!retention.needs_pruning(Some(low_water)));
                match retention.offered(Some(low_water)) {
                    Offered::Verified(offered) => {
                        prop_assert!((compacted..low_water).contains(&offered.point.index));
                    }
                    other @ (Offered::Nothing | Offered::Unverified(_)) => {
                        prop_assert_eq!(other, Offered::Nothing);
                        prop_assert_eq!(compacted, 1, "the log must then be complete");
                    }
                }
            }
        }

        /// However unevenly the entries are sized, no step is larger than its share of the log.
        #[test]
        fn dropped_snapshots_leave_small_steps(sizes in prop::collection::vec(0u64..1_000, 99..300)) {
            let mut retention = Retention::default();
            for count in 1..=sizes.len() {
                let since = |index: u64| sizes[..count].iter().skip(index.try_into().unwrap()).sum();
                retention.put(snapshot(count as u64 - 1));
                retention.measure(since);
                retention.prune(Some(1));
                prop_assert!(retention.step_bytes() <= (since(0) / LOG_PARTS).max(1_000));
                prop_assert!(retention.kept.len() as u64 <= 2 * LOG_PARTS + 5);
            }
        }

        /// While the low-water mark stays fixed, the snapshots spread out evenly.
        #[test]
        fn fixed_low_water_mark_spreads_snapshots_evenly(count in 40u64..400) {
            let mut retention = Retention::default();
            for number in 1..=count {
                retention.put(snapshot(number * 10));
                retention.prune(Some(2));
            }
            let indexes = indexes(&retention);
            prop_assert_eq!(indexes.len(), KEPT_MAX);
            let widest = indexes.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
            prop_assert!(widest <= count * 10 / 4, "{:?}", indexes);
        }
    }
}
