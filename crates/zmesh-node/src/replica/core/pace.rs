//! Whether the leader's disk is much slower than those of a quorum of the others.
//!
//! It times one entry at a time: how long a quorum without the leader took, and how long the leader's disk.
//! If all disks are equally slow, or two of three, no such quorum is faster, and the leader stays.
//!
//! Pure.

use std::time::Duration;

use crate::time::Time;

/// A disk is late if it takes this many times as long as a quorum of the others, and this much more.
const TIMES: u32 = 3;
const MORE: Duration = Duration::from_millis(10);
/// This many entries in a row have to be late, since one may be so by chance.
const LATE_MAX: u32 = 4;

/// See the [module](self).
#[derive(Debug)]
pub(super) struct Pace {
    /// If one entry is late by this much, that is enough.
    patience: Duration,
    mark: Option<Mark>,
    /// Late entries in a row.
    late: u32,
}

/// An entry that is being written.
#[derive(Clone, Copy, Debug)]
struct Mark {
    index: u64,
    began: Time,
    /// When a quorum of the others had it.
    committed: Option<Time>,
}

impl Mark {
    fn is_late(&self, now: Time) -> bool {
        self.committed.is_some_and(|committed| {
            let others = committed.saturating_since(self.began);
            now.saturating_since(self.began) > others * TIMES + MORE
        })
    }
}

impl Pace {
    pub(super) const fn new(patience: Duration) -> Self {
        Self { patience, mark: None, late: 0 }
    }

    /// Takes the present state of a leader's log: its last index, its commit index, and how far it is on the
    /// leader's own disk.
    pub(super) fn observe(&mut self, now: Time, last: u64, committed: u64, persisted: u64) {
        if let Some(mark) = &mut self.mark {
            if mark.committed.is_none() && committed >= mark.index && persisted < mark.index {
                mark.committed = Some(now);
            }
            if persisted >= mark.index {
                self.late = if mark.is_late(now) { self.late + 1 } else { 0 };
                self.mark = None;
            }
        }
        if self.mark.is_none() && persisted < last {
            self.mark = Some(Mark { index: last, began: now, committed: None });
        }
    }

    /// Drops all measurements, because another replica leads.
    pub(super) fn follow(&mut self) {
        (self.mark, self.late) = (None, 0);
    }

    pub(super) fn is_slow(&self, now: Time) -> bool {
        let hangs = |mark: Mark| {
            mark.committed.is_some_and(|committed| now.saturating_since(committed) >= self.patience)
        };
        self.late >= LATE_MAX || self.mark.is_some_and(hangs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_millis(300);

    /// Writes one entry after the other; `others` and `own` are the milliseconds that a quorum of the
    /// others takes for each, and the disk of the leader. Returns after how many it is slow.
    fn slow_after(others: u64, own: u64) -> Option<u64> {
        let mut pace = Pace::new(PATIENCE);
        let mut now = Time::ZERO;
        (1..=100).find(|&index| {
            let committed = |ms| if ms >= others.min(own) { index } else { index - 1 };
            for ms in 0..=own {
                now = now + Duration::from_millis(1);
                let persisted = if ms >= own { index } else { index - 1 };
                pace.observe(now, index, committed(ms), persisted);
            }
            pace.is_slow(now)
        })
    }

    /// Who is a little slower, or no slower than the quorum needs somebody to be, goes on leading.
    #[test]
    fn only_a_disk_that_is_much_slower_than_a_quorum_is_slow() {
        assert_eq!(slow_after(1, 50), Some(4));
        assert_eq!(slow_after(20, 100), Some(4));
        assert_eq!(slow_after(1, 5), None);
        assert_eq!(slow_after(40, 50), None);
        assert_eq!(slow_after(50, 50), None);
        assert_eq!(slow_after(50, 1), None);
    }

    /// The first write that hangs tells enough, if the others go on.
    #[test]
    fn disk_that_hangs_is_slow_after_the_patience() {
        let mut pace = Pace::new(PATIENCE);
        pace.observe(Time::ZERO, 5, 4, 4);
        pace.observe(Time::ZERO + PATIENCE * 2, 5, 4, 4);
        assert!(!pace.is_slow(Time::ZERO + PATIENCE * 2), "nobody has it");
        pace.observe(Time::ZERO + PATIENCE * 2, 5, 5, 4);
        assert!(!pace.is_slow(Time::ZERO + PATIENCE * 2));
        assert!(pace.is_slow(Time::ZERO + PATIENCE * 3));
        pace.follow();
        assert!(!pace.is_slow(Time::ZERO + PATIENCE * 3));
    }
}
