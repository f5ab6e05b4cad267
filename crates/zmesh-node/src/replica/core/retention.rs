//! The snapshots on disk: which are kept, where the log must begin, and which one followers are offered.
//!
//! A machine that keeps its whole state itself needs two: the newest, and the one before it in case the
//! newest is damaged, as long as the disk has room for both. A machine that refers to the log needs older
//! entries as well, and so does a replica that starts from a snapshot. So one snapshot is kept from before
//! the oldest entry that the machine refers to, its floor, and followers are offered that one:
//!
//! ```text
//!        S0        floor        S1          S2          S3       now
//! -------|-----------|----------|-----------|-----------|---------> log
//!        forgotten up to here   kept, so that one of them is the next S0
//! ```
//!
//! S0 itself may refer to even older entries, which a replica that starts from it lacks. By the time it has
//! caught up, commands have dropped these references, since the floor is behind S0 and never falls.
//!
//! The snapshots in between only decide how soon disk space is freed, so some of them are dropped.
//!
//! Pure. Invariant: the snapshots are sorted by index, and no two have the same one.

use crate::consensus::Snapshot;
use crate::wal::Point;

/// The most snapshots that are kept. If there are more, those that lie closest together are dropped.
const KEPT_MAX: usize = 16;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Retention {
    kept: Vec<Kept>,
    /// Whether disk space is so short that there is room for only one snapshot.
    is_short: bool,
    /// After which of them the log was last told to begin.
    begins: u64,
}

#[derive(Debug)]
struct Kept {
    point: Point,
    /// Size and checksum of its file, once it was checked.
    file: Option<Snapshot>,
}

/// The snapshot for followers that lack old entries.
#[derive(Debug, PartialEq)]
pub(super) enum Offered<'a> {
    /// None: all snapshots lack entries that the machine refers to.
    Nothing,
    /// This one, if its file turns out to be intact.
    Unseen(Point),
    /// This one; its file is intact.
    Whole(&'a Snapshot),
}

impl Retention {
    pub(super) fn new(older: Vec<Point>, newest: Option<Snapshot>) -> Self {
        let mut kept: Vec<_> = older.into_iter().map(|point| Kept { point, file: None }).collect();
        kept.extend(newest.map(|file| Kept { point: file.point, file: Some(file) }));
        assert!(kept.is_sorted_by(|a, b| a.point.index < b.point.index), "snapshots in order");
        Self { kept, is_short: false, begins: 0 }
    }

    /// Adds the newest snapshot. It replaces one at the same index.
    pub(super) fn put(&mut self, snapshot: Snapshot) {
        let point = snapshot.point;
        self.kept.retain(|kept| kept.point.index < point.index);
        self.kept.push(Kept { point, file: Some(snapshot) });
    }

    /// Says whether there is disk space for more than the newest.
    pub(super) fn set_short(&mut self, is_short: bool) {
        self.is_short = is_short;
    }

    /// Drops all others, because the log begins after this one.
    pub(super) fn begin_with(&mut self, snapshot: Snapshot) {
        self.kept.clear();
        self.put(snapshot);
    }

    /// Drops snapshots that are no longer needed. Returns the one after which the log may begin, if there is
    /// one.
    pub(super) fn tidy(&mut self, floor: Option<u64>) -> Option<Point> {
        let base = self.base(floor);
        self.kept.drain(..base.unwrap_or(0));
        while self.kept.len() > KEPT_MAX {
            // The first and the last two are needed in any case.
            let between = 1..self.kept.len() - 2;
            let gap = |at: &usize| self.kept[at + 1].point.index - self.kept[at - 1].point.index;
            let Some(closest) = between.min_by_key(gap) else { break };
            self.kept.remove(closest);
        }
        let begins = base.map(|_| self.kept[0].point);
        self.begins = begins.map_or(self.begins, |begins| begins.index);
        begins
    }

    /// Whether [`Self::tidy`] would let the log begin later than before.
    pub(super) fn is_untidy(&self, floor: Option<u64>) -> bool {
        let Some(base) = self.base(floor) else { return false };
        // If there is only one, the log before it is kept too, until its space is needed.
        base > 0 || (self.is_short && self.kept[0].point.index > self.begins)
    }

    /// The snapshot for a follower that lacks entries: the newest one after which the log has everything that
    /// the machine refers to.
    pub(super) fn offered(&self, floor: Option<u64>) -> Offered<'_> {
        match self.below(floor).map(|at| &self.kept[at]) {
            Some(Kept { file: Some(snapshot), .. }) => Offered::Whole(snapshot),
            Some(Kept { point, file: None }) => Offered::Unseen(*point),
            None => Offered::Nothing,
        }
    }

    /// Size and checksum of the snapshot at this point, if they are known.
    pub(super) fn file(&self, point: Point) -> Option<&Snapshot> {
        self.kept.iter().find(|kept| kept.point == point)?.file.as_ref()
    }

    /// The file may be damaged, and has to be checked again.
    pub(super) fn suspect(&mut self, point: Point) {
        self.set_file(point, None);
    }

    /// The file was checked, and is intact.
    pub(super) fn found(&mut self, snapshot: Snapshot) {
        self.set_file(snapshot.point, Some(snapshot));
    }

    /// The file was checked, and is damaged.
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

    /// The snapshot after which the log may begin. It is at or before the one before the newest, so that a
    /// damaged newest one loses nothing, and before the floor. On a full disk that would leave no space for
    /// the next snapshot, after which the log could be cut; then the newest one is enough.
    fn base(&self, floor: Option<u64>) -> Option<usize> {
        let kept_min = if self.is_short { 1 } else { 2 };
        let last = self.kept.len().checked_sub(kept_min)?;
        Some(self.below(floor)?.min(last))
    }

    fn below(&self, floor: Option<u64>) -> Option<usize> {
        self.kept.iter().rposition(|kept| floor.is_none_or(|floor| kept.point.index < floor))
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

    /// A map needs its newest snapshot, and one more in case that is damaged.
    #[test]
    fn without_a_floor_two_are_kept_and_the_newest_is_offered() {
        let mut retention = retention([10]);
        assert_eq!(retention.tidy(None), None, "the log is all there is beside the only one");
        retention.put(snapshot(20));
        retention.put(snapshot(30));
        assert_eq!(retention.tidy(None), Some(point(20)));
        assert_eq!(indexes(&retention), [20, 30]);
        assert_eq!(retention.offered(None), Offered::Whole(&snapshot(30)));
        retention.put(snapshot(30));
        assert_eq!(indexes(&retention), [20, 30], "one at the same point takes its place");
    }

    /// On a full disk the newest one and what came after it are all that is needed; the floor stays.
    #[test]
    fn without_space_one_is_kept() {
        let mut retention = retention([10, 20, 30]);
        retention.set_short(true);
        assert!(retention.is_untidy(None));
        assert_eq!(retention.tidy(Some(25)), Some(point(20)));
        assert_eq!(retention.tidy(None), Some(point(30)));
        assert_eq!(indexes(&retention), [30]);
        retention.set_short(false);
        assert_eq!(retention.tidy(None), None, "the next one will be the second");

        let mut first = self::retention([10]);
        assert!(!first.is_untidy(None));
        first.set_short(true);
        assert!(first.is_untidy(None), "the log before it can go");
        assert_eq!(first.tidy(None), Some(point(10)));
        assert!(!first.is_untidy(None));
    }

    /// What lies behind the floor must stay in the log, also for a replica that begins anew.
    #[test]
    fn with_a_floor_the_log_begins_before_it_and_so_does_whoever_is_new() {
        let mut retention = retention([10, 20, 30, 40]);
        assert_eq!(retention.tidy(Some(10)), None, "entry 10 is needed, so none may be forgotten");
        assert_eq!(retention.offered(Some(10)), Offered::Nothing);
        assert_eq!(indexes(&retention), [10, 20, 30, 40]);
        assert!(retention.is_untidy(Some(21)) && !retention.is_untidy(Some(20)));
        assert_eq!(retention.tidy(Some(21)), Some(point(20)));
        assert_eq!(indexes(&retention), [20, 30, 40]);
        assert_eq!(retention.offered(Some(21)), Offered::Whole(&snapshot(20)));
        assert_eq!(retention.tidy(Some(99)), Some(point(30)), "a damaged newest one loses nothing");
        assert_eq!(retention.offered(Some(99)), Offered::Whole(&snapshot(40)));
    }

    /// After a start only the newest has been looked at; what is offered must be whole.
    #[test]
    fn unseen_and_suspected_files_are_looked_at_before_they_are_offered() {
        let mut retention = Retention::new(vec![point(10), point(20)], Some(snapshot(30)));
        assert_eq!(retention.offered(Some(25)), Offered::Unseen(point(20)));
        assert_eq!(retention.file(point(20)), None);
        retention.found(snapshot(20));
        assert_eq!(retention.offered(Some(25)), Offered::Whole(&snapshot(20)));
        retention.suspect(point(20));
        assert_eq!(retention.offered(Some(25)), Offered::Unseen(point(20)));
        retention.lost(point(20));
        assert_eq!(retention.offered(Some(25)), Offered::Unseen(point(10)), "an older one will do");
        retention.found(snapshot(20));
        assert_eq!(indexes(&retention), [10, 30], "what was let go does not come back");
    }

    proptest! {
        /// However the floor rises: the number is bounded, the log reaches back to the floor and to
        /// the snapshot before the newest, and what is offered leaves no gap before the floor.
        #[test]
        fn floor_and_fallback_are_always_covered(
            steps in prop::collection::vec((1u64..100, prop::option::of(0u64..100)), 1..200),
        ) {
            let (mut retention, mut now, mut floor, mut begins) = (Retention::default(), 1, 2, 1);
            for (entries, rise) in steps {
                now += entries;
                let before = retention.points().last();
                retention.put(snapshot(now));
                floor = rise.map_or(floor, |rise| (floor + rise).min(now + 1));
                if let Some(base) = retention.tidy(Some(floor)) {
                    begins = base.index;
                }
                prop_assert!(retention.kept.len() <= KEPT_MAX);
                prop_assert!(begins < floor, "the log has lost entries that are needed");
                prop_assert!(before.is_none_or(|before| begins <= before.index));
                prop_assert!(!retention.is_untidy(Some(floor)));
                match retention.offered(Some(floor)) {
                    Offered::Whole(offered) => {
                        prop_assert!((begins..floor).contains(&offered.point.index));
                    }
                    other @ (Offered::Nothing | Offered::Unseen(_)) => {
                        prop_assert_eq!(other, Offered::Nothing);
                        prop_assert_eq!(begins, 1, "the log must then be whole");
                    }
                }
            }
        }

        /// The longer a floor stands still, the wider the snapshots lie apart, evenly.
        #[test]
        fn standing_floor_spreads_snapshots_evenly(count in 40u64..400) {
            let mut retention = Retention::default();
            for number in 1..=count {
                retention.put(snapshot(number * 10));
                retention.tidy(Some(2));
            }
            let indexes = indexes(&retention);
            prop_assert_eq!(indexes.len(), KEPT_MAX);
            let widest = indexes.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
            prop_assert!(widest <= count * 10 / 4, "{:?}", indexes);
        }
    }
}
