//! Remembers the subjects that were recently allowed for a peer, so that most messages skip the
//! rules.
//!
//! Each pair of peer and subject belongs to a slot, which holds the last two of its pairs. A
//! collision costs only another check, so the hash need not resist an attacker.
//!
//! Pure.

/// The number of slots is 2 to this power.
const SLOT_BITS: u32 = 8;

/// A cache of successful checks. `P` is everything but the subject that a check depends on.
#[derive(Debug)]
pub(crate) struct CheckCache<P> {
    /// Empty until the first insertion.
    slots: Vec<[(P, Vec<u8>); 2]>,
}

/// The place of a peer and a subject.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CacheSlot(usize);

impl CacheSlot {
    #[inline]
    pub(crate) fn of(peer: &[u8], subject: &[u8]) -> Self {
        Self(usize::try_from(hash(hash(0, peer), subject) >> (u64::BITS - SLOT_BITS)).unwrap_or(0))
    }
}

impl<P: Default> CheckCache<P> {
    /// Whether the slot has the subject with this peer. `is_peer` must reject the default peer.
    #[inline]
    pub(crate) fn contains(
        &self,
        slot: CacheSlot,
        subject: &[u8],
        is_peer: impl Fn(&P) -> bool,
    ) -> bool {
        let mut pairs = self.slots.get(slot.0).into_iter().flatten();
        pairs.any(|(peer, allowed)| allowed == subject && is_peer(peer))
    }

    /// Puts the subject into the slot. The caller must overwrite the peer.
    pub(crate) fn insert(&mut self, slot: CacheSlot, subject: &[u8]) -> &mut P {
        self.slots.resize_with(1 << SLOT_BITS, Default::default);
        self.slots[slot.0].reverse();
        let (peer, former) = &mut self.slots[slot.0][0];
        subject.clone_into(former);
        peer
    }
}

impl<P> Default for CheckCache<P> {
    fn default() -> Self {
        Self { slots: Vec::new() }
    }
}

/// Hashes the first and the last eight bytes, in which names usually differ.
#[inline]
fn hash(seed: u64, bytes: &[u8]) -> u64 {
    let mix =
        |hash: u64, word: u64| (hash.rotate_left(29) ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    match bytes.first_chunk().zip(bytes.last_chunk()) {
        Some((first, last)) => {
            mix(mix(seed, u64::from_le_bytes(*first)), u64::from_le_bytes(*last))
        }
        None => mix(seed, bytes.iter().fold(0, |word, byte| word << 8 | u64::from(*byte))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_holds_its_last_two_pairs() {
        let subjects = [b"requests.a.created", b"requests.b.created", b"requests.c.created"];
        let mut allowed = CheckCache::<u8>::default();
        let slot = CacheSlot::of(b"peer", subjects[0]);
        let found = |allowed: &CheckCache<u8>, peer: u8| {
            subjects.map(|subject| {
                allowed.contains(CacheSlot::of(b"peer", subject), subject, |cached| *cached == peer)
            })
        };
        assert_eq!(found(&allowed, 1), [false; 3]);
        for subject in subjects {
            *allowed.insert(slot, subject) = 1;
        }
        assert_eq!(found(&allowed, 1), [false, true, true]);
        assert_eq!(found(&allowed, 2), [false; 3]);
    }
}
