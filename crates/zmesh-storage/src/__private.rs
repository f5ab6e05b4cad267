//! What other crates of the workspace need. This is no API: any release may change it.

pub use crate::wal::reserve::ReservingDisk;
pub use crate::wal::segment::original_segment_name;

/// The highest index that is known to be committed, even if the replica still lacks that entry.
pub fn leader_commit<L: crate::consensus::Log>(consensus: &crate::consensus::Consensus<L>) -> u64 {
    consensus.leader_commit()
}
