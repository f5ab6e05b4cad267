//! Which messages of a batch a subscription gets.
//!
//! Pure.

/// The most messages in a batch.
pub(super) const BATCH_MESSAGES_MAX: usize = 512;
const WORDS: usize = BATCH_MESSAGES_MAX / 64;

/// A set of positions in a batch.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Selection([u64; WORDS]);

impl Selection {
    /// The first `count` messages.
    pub(super) fn first(count: usize) -> Self {
        let word = |at: usize| match count.saturating_sub(64 * at) {
            64.. => u64::MAX,
            bits => (1 << bits) - 1,
        };
        Self(std::array::from_fn(word))
    }

    pub(super) fn only(position: usize) -> Self {
        let mut selection = Self::default();
        selection.insert(position);
        selection
    }

    /// Reads a bitmap, whose first bit is the lowest of its first byte; `None` if it is too long.
    pub(super) fn from_bitmap(bitmap: &[u8]) -> Option<Self> {
        let mut bytes = [0; 8 * WORDS];
        bytes.get_mut(..bitmap.len())?.copy_from_slice(bitmap);
        let (words, _) = bytes.as_chunks();
        Some(Self(std::array::from_fn(|at| u64::from_le_bytes(words[at]))))
    }

    #[inline]
    pub(super) fn insert(&mut self, position: usize) {
        self.0[position / 64] |= 1 << (position % 64);
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(word, other)| *word |= other);
    }

    #[inline]
    pub(super) fn contains(&self, position: usize) -> bool {
        self.0[position / 64] & 1 << (position % 64) != 0
    }

    pub(super) fn len(&self) -> usize {
        self.0.iter().filter(|word| **word != 0).map(|word| word.count_ones() as usize).sum()
    }

    /// The position after its last message; 0 if it is empty.
    pub(super) fn end(&self) -> usize {
        let last = self.0.iter().rposition(|word| *word != 0);
        last.map_or(0, |at| 64 * (at + 1) - self.0[at].leading_zeros() as usize)
    }

    /// The positions, in ascending order.
    #[inline]
    pub(super) fn iter(&self) -> impl Iterator<Item = usize> {
        let mut at = 0;
        let mut word = self.0[0];
        std::iter::from_fn(move || {
            while word == 0 {
                at += 1;
                word = *self.0.get(at)?;
            }
            let bit = word.trailing_zeros() as usize;
            word &= word - 1;
            Some(64 * at + bit)
        })
    }

    /// The positions of the same messages in a batch that has only those of `part`.
    pub(super) fn within(&self, part: &Self) -> Self {
        let mut within = Self::default();
        for (position, _) in part.iter().enumerate().filter(|(_, outer)| self.contains(*outer)) {
            within.insert(position);
        }
        within
    }

    /// The bitmap, without the zeros at its end.
    pub(super) fn bitmap(&self) -> Vec<u8> {
        self.0.iter().flat_map(|word| word.to_le_bytes()).take(self.end().div_ceil(8)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn selection(positions: &BTreeSet<usize>) -> Selection {
        let mut selection = Selection::default();
        positions.iter().for_each(|position| selection.insert(*position));
        selection
    }

    proptest! {
        #[test]
        fn behaves_like_a_set(
            one in prop::collection::btree_set(0..BATCH_MESSAGES_MAX, 0..80),
            other in prop::collection::btree_set(0..BATCH_MESSAGES_MAX, 0..80),
            count in 0..=BATCH_MESSAGES_MAX,
        ) {
            let own = selection(&one);
            prop_assert!(own.iter().eq(one.iter().copied()));
            prop_assert_eq!((own.len(), own.end()), (one.len(), one.last().map_or(0, |it| it + 1)));
            prop_assert_eq!(Selection::from_bitmap(&own.bitmap()), Some(own));
            prop_assert!(Selection::first(count).iter().eq(0..count));
            let mut both = selection(&other);
            both.add(&own);
            let all = Vec::from_iter(one.union(&other).copied());
            prop_assert!(own.within(&both).iter().map(|at| all[at]).eq(one.iter().copied()));
        }
    }
}
