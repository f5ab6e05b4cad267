//! Compares the states of the replicas of a service.
//!
//! At a mark, which is a log entry, every replica takes an image of its state, hashes it in the
//! background and sends the hash to the others. If a replica's state differs from the majority's,
//! its state machine is nondeterministic or its memory or disk is corrupt, and its responses cannot
//! be trusted.
//!
//! A different build may encode the same state differently, so hashes of different
//! [formats](super::StateMachine::format) are not compared.
//!
//! Pure. Memory: a few numbers for each member.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use zmesh_base::SmallMap;

use super::machine::Image;
use super::roster::Divergence;
use crate::wal::Point;

/// Maximum number of marks kept per member. Lagging members are compared as they catch up.
const MARKS_MAX: usize = 16;

/// The hash of the state after one entry: FNV-1a over the bytes of its snapshot.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct StateHash {
    /// The log index and term of the entry.
    pub point: Point,
    /// The hash.
    pub hash: u64,
    /// How many bytes were hashed.
    pub bytes: u64,
}

/// A state hash with the snapshot format it was computed in.
type Sum = (u32, StateHash);

/// The known hashes of all members.
#[derive(Debug, Default)]
pub(super) struct HashHistory {
    own: VecDeque<Sum>,
    /// The hashes received from other members, by Raft id.
    peers: SmallMap<u64, VecDeque<Sum>>,
    /// The number of comparisons in which the states were equal.
    pub(super) equal: u64,
    /// The latest comparison in which the states differed.
    pub(super) divergence: Option<Divergence>,
}

/// The result of a comparison.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum HashComparison {
    /// No difference was found, or there are too few hashes to compare.
    NoDivergence,
    /// Some members differ from this replica, but no majority agrees against it.
    OthersDiffer(Divergence),
    /// A majority of the members agrees on a state different from this replica's.
    Outvoted(Divergence),
}

impl HashHistory {
    /// Records this replica's hash and compares.
    pub(super) fn record_own(&mut self, found: Sum, members: &[u64], me: u64) -> HashComparison {
        remember(&mut self.own, found);
        self.compare(found.1.point, members, me)
    }

    /// Records another member's hash and compares.
    pub(super) fn record_peer(
        &mut self,
        from: u64,
        theirs: Sum,
        members: &[u64],
        me: u64,
    ) -> HashComparison {
        self.peers.retain(|raft_id, _| members.contains(raft_id) || *raft_id == from);
        remember(self.peers.entry(from).or_default(), theirs);
        self.compare(theirs.1.point, members, me)
    }

    /// The newest hashes of this replica, oldest first.
    pub(super) fn own(&self) -> impl Iterator<Item = &StateHash> {
        self.own.iter().map(|(_, hash)| hash)
    }

    fn compare(&mut self, point: Point, members: &[u64], me: u64) -> HashComparison {
        let at = |hashes: &VecDeque<Sum>| {
            let found = hashes.iter().find(|(_, it)| it.point == point);
            found.map(|(format, it)| (*format, (it.hash, it.bytes)))
        };
        let Some((format, own)) = at(&self.own) else { return HashComparison::NoDivergence };
        let others = members.iter().filter(|member| **member != me);
        let theirs = others.filter_map(|member| Some((*member, at(self.peers.get(member)?)?)));
        let theirs = theirs.filter(|(_, (their_format, _))| *their_format == format);
        let theirs = theirs.map(|(member, (_, hash))| (member, hash));
        let theirs: Vec<(u64, (u64, u64))> = theirs.collect();
        let differing: Vec<u64> =
            theirs.iter().filter(|(_, hash)| *hash != own).map(|(member, _)| *member).collect();
        if differing.is_empty() {
            self.equal += u64::from(!theirs.is_empty());
            return HashComparison::NoDivergence;
        }
        let mut counts: SmallMap<(u64, u64), usize> = SmallMap::new();
        for (_, hash) in &theirs {
            *counts.entry(*hash).or_default() += 1;
        }
        let others = differing.iter().map(|raft_id| format!("{raft_id:016x}")).collect();
        let divergence = Divergence { index: point.index, others };
        self.divergence = Some(divergence.clone());
        let outvoted =
            counts.iter().any(|(hash, count)| *hash != own && *count > members.len() / 2);
        if outvoted {
            HashComparison::Outvoted(divergence)
        } else {
            HashComparison::OthersDiffer(divergence)
        }
    }
}

/// Inserts a hash, keeping only the newest marks.
fn remember(hashes: &mut VecDeque<Sum>, new: Sum) {
    let index = new.1.point.index;
    hashes.retain(|(_, hash)| hash.point.index != index);
    let place = hashes.partition_point(|(_, hash)| hash.point.index < index);
    hashes.insert(place, new);
    while hashes.len() > MARKS_MAX {
        hashes.pop_front();
    }
}

/// Hashes the output of an image, unless cancelled.
///
/// # Errors
///
/// Any error returned by the image.
pub(super) fn sum(point: Point, image: Image, cancelled: &AtomicBool) -> io::Result<StateHash> {
    let mut sum = Fnv { hash: 0xcbf2_9ce4_8422_2325, bytes: 0, cancelled };
    image(&mut sum)?;
    Ok(StateHash { point, hash: sum.hash, bytes: sum.bytes })
}

/// FNV-1a: easy to implement in any language, and sufficient to detect accidental divergence.
struct Fnv<'a> {
    hash: u64,
    bytes: u64,
    cancelled: &'a AtomicBool,
}

impl Write for Fnv<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.cancelled.load(Ordering::Relaxed) {
            return Err(io::Error::other("the replica is stopping"));
        }
        for byte in bytes {
            self.hash = (self.hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBERS: [u64; 3] = [1, 2, 3];

    fn state(index: u64, hash: u64) -> Sum {
        (0, StateHash { point: Point { index, term: 1 }, hash, bytes: 10 })
    }

    fn divergence(index: u64, others: &[u64]) -> Divergence {
        let others = others.iter().map(|raft_id| format!("{raft_id:016x}")).collect();
        Divergence { index, others }
    }

    /// Uses published test vectors so that other programs can compare. The hash is independent of
    /// write boundaries.
    #[test]
    fn sum_is_fnv_over_all_bytes() {
        let write = |parts: &'static [&'static [u8]]| -> Image {
            Box::new(move |out| parts.iter().try_for_each(|part| out.write_all(part)))
        };
        let point = Point { index: 5, term: 1 };
        let sum = |image| sum(point, image, &AtomicBool::new(false));
        let whole = sum(write(&[b"foobar"])).unwrap();
        assert_eq!((whole.hash, whole.bytes), (0x8594_4171_f739_67e8, 6));
        assert_eq!(sum(write(&[b"foo", b"", b"bar"])).unwrap(), whole);
        let nothing = sum(write(&[])).unwrap();
        assert_eq!((nothing.hash, nothing.bytes), (0xcbf2_9ce4_8422_2325, 0));
    }

    /// A replica outvoted two to one stops; a one-to-one difference does not show which is wrong.
    #[test]
    fn replica_is_outvoted_only_by_a_majority() {
        let mut hashes = HashHistory::default();
        assert_eq!(hashes.record_own(state(9, 7), &MEMBERS, 1), HashComparison::NoDivergence);
        let first = hashes.record_peer(2, state(9, 8), &MEMBERS, 1);
        assert_eq!(
            first,
            HashComparison::OthersDiffer(divergence(9, &[2])),
            "the other member may be wrong"
        );
        let second = hashes.record_peer(3, state(9, 8), &MEMBERS, 1);
        assert_eq!(second, HashComparison::Outvoted(divergence(9, &[2, 3])));

        let mut hashes = HashHistory::default();
        hashes.record_peer(2, state(9, 7), &MEMBERS, 1);
        hashes.record_peer(3, state(9, 8), &MEMBERS, 1);
        let found = hashes.record_own(state(9, 7), &MEMBERS, 1);
        assert_eq!(found, HashComparison::OthersDiffer(divergence(9, &[3])));
        assert_eq!(hashes.divergence, Some(divergence(9, &[3])));

        let pair = [1, 2];
        let mut hashes = HashHistory::default();
        hashes.record_peer(2, state(9, 8), &pair, 1);
        let found = hashes.record_own(state(9, 7), &pair, 1);
        assert_eq!(
            found,
            HashComparison::OthersDiffer(divergence(9, &[2])),
            "there is no majority"
        );
    }

    /// Equal states are counted; hashes of other entries, other terms and non-members are not
    /// compared.
    #[test]
    fn only_states_after_the_same_entry_are_compared() {
        let mut hashes = HashHistory::default();
        hashes.record_own(state(9, 7), &MEMBERS, 1);
        assert_eq!(hashes.record_peer(2, state(8, 1), &MEMBERS, 1), HashComparison::NoDivergence);
        let other_term = StateHash { point: Point { index: 9, term: 2 }, ..state(9, 1).1 };
        assert_eq!(
            hashes.record_peer(2, (0, other_term), &MEMBERS, 1),
            HashComparison::NoDivergence
        );
        assert_eq!(
            hashes.record_peer(9, state(9, 1), &MEMBERS, 1),
            HashComparison::NoDivergence,
            "not a member"
        );
        assert_eq!((hashes.equal, &hashes.divergence), (0, &None));
        assert_eq!(hashes.record_peer(3, state(9, 7), &MEMBERS, 1), HashComparison::NoDivergence);
        assert_eq!(hashes.equal, 1);
    }

    /// During an upgrade the same state may have different encodings, which is not a divergence.
    #[test]
    fn states_of_another_format_are_not_compared() {
        let mut hashes = HashHistory::default();
        hashes.record_own((1, state(9, 7).1), &MEMBERS, 1);
        for other in [2, 3] {
            assert_eq!(
                hashes.record_peer(other, state(9, 8), &MEMBERS, 1),
                HashComparison::NoDivergence
            );
        }
        assert_eq!((hashes.equal, &hashes.divergence), (0, &None));
        let same = hashes.record_peer(3, (1, state(9, 8).1), &MEMBERS, 1);
        assert_eq!(same, HashComparison::OthersDiffer(divergence(9, &[3])));
    }

    /// A member that sends many hashes uses bounded memory and does not evict another member's.
    #[test]
    fn memory_is_bounded_for_each_member() {
        let mut hashes = HashHistory::default();
        hashes.record_peer(2, state(5, 7), &MEMBERS, 1);
        for index in 0..1_000 {
            hashes.record_peer(3, state(1_000_000 + index, 7), &MEMBERS, 1);
        }
        assert_eq!(hashes.peers[&3].len(), MARKS_MAX);
        assert_eq!(hashes.peers[&2].len(), 1);
        hashes.record_peer(2, state(6, 7), &[1, 2], 1);
        assert!(!hashes.peers.contains_key(&3), "hashes of removed members are dropped");
    }
}
