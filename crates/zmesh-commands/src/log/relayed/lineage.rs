//! Which record an offset stands for, although a recovery of the log may reuse offsets and ids.
//!
//! Each recovery of a Raft group begins an *epoch*. A record keeps the epoch in which it was
//! appended, so its epoch and offset identify it without any clock.
//!
//! Pure; decoding never panics.

use std::ops::Range;

use bytes::BytesMut;
use serde::{Deserialize, Serialize};

use crate::codec::Wire;

/// A consumer group, and the epochs of its records.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize, Wire)]
pub struct Lineage {
    pub id: u64,
    /// The epoch in which the consumer group was created. Older records count as part of it.
    pub first_epoch: u64,
    /// The end of the topic at each later recovery.
    pub ends: Vec<u64>,
}

/// Consecutive offsets of one epoch.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, Wire)]
pub struct Run {
    pub epoch: u64,
    pub offsets: Range<u64>,
}

impl Lineage {
    /// The epoch of the record at an offset.
    pub fn epoch(&self, offset: u64) -> u64 {
        self.first_epoch.saturating_add(self.ends.partition_point(|end| *end <= offset) as u64)
    }

    /// Divides offsets by their epochs.
    pub fn runs(&self, offsets: Range<u64>) -> impl Iterator<Item = Run> {
        let run = move |epoch| {
            let all = Run { epoch, offsets: offsets.clone() };
            Run { epoch, offsets: self.surviving(&all) }
        };
        (self.first_epoch..=self.epoch(u64::MAX)).map(run).filter(|run| !run.offsets.is_empty())
    }

    /// The offsets of a run that no recovery has given to other records. The range may be empty.
    pub fn surviving(&self, Run { epoch, offsets }: &Run) -> Range<u64> {
        let number = epoch.checked_sub(self.first_epoch).and_then(|it| usize::try_from(it).ok());
        let Some(number) = number.filter(|number| *number <= self.ends.len()) else { return 0..0 };
        let start = self.ends[..number].last().copied().unwrap_or(0);
        let end = self.ends.get(number).copied().unwrap_or(u64::MAX);
        offsets.start.max(start)..offsets.end.min(end)
    }

    pub fn write(&self, out: &mut BytesMut) {
        Wire::write(self, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_offsets_belong_to_a_later_epoch() {
        let lineage = Lineage { id: 1, first_epoch: 3, ends: vec![5, 5, 8] };
        assert_eq!([4, 5, 7, 8].map(|offset| lineage.epoch(offset)), [3, 5, 5, 6]);
        let runs = lineage.runs(2..9).map(|run| (run.epoch, run.offsets));
        assert_eq!(Vec::from_iter(runs), [(3, 2..5), (5, 5..8), (6, 8..9)]);
        for epoch in [2, 4, 7] {
            assert!(lineage.surviving(&Run { epoch, offsets: 0..9 }).is_empty());
        }
    }
}
