//! Converts recent log indexes to revisions, so that a waiting query looks only at newer changes.
//!
//! The revisions run ahead of the indexes by an offset, which each entry with merged commands raises.
//!
//! Pure. It is not replicated.

use std::collections::VecDeque;

/// The number of offsets that are remembered. Waiting queries are looked at far more often.
const OFFSETS_MAX: usize = 1_024;

/// The last offsets, each with the index from which it holds.
#[derive(Clone, Debug, Default)]
pub(crate) struct RevisionOffsets(VecDeque<(u64, u64)>);

impl RevisionOffsets {
    pub(crate) fn observe(&mut self, index: u64, revision: u64) {
        let offset = revision - index;
        match self.0.back_mut() {
            Some((from, last)) if *last == offset || *from == index => *last = offset,
            Some(_) | None => {
                if self.0.len() == OFFSETS_MAX {
                    self.0.pop_front();
                }
                self.0.push_back((index, offset));
            }
        }
    }

    /// The last revision of the entry at `index`, or a lower bound on it.
    pub(crate) fn revision(&self, index: u64) -> u64 {
        let known = self.0.partition_point(|(from, _)| *from <= index);
        index + known.checked_sub(1).map_or(0, |last| self.0[last].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_indexes_are_exact_and_older_ones_a_lower_bound() {
        let mut offsets = RevisionOffsets::default();
        // Each odd entry has three commands.
        let mut revision = 0;
        let mut last = vec![0];
        for index in 1..=4 * OFFSETS_MAX as u64 {
            for _ in 0..1 + 2 * (index % 2) {
                revision += 1;
                offsets.observe(index, revision);
            }
            last.push(revision);
        }
        for (index, revision) in (0..).zip(last) {
            let is_recent = index > 2 * OFFSETS_MAX as u64;
            assert_eq!(offsets.revision(index), if is_recent { revision } else { index });
        }
    }
}
