//! Numbers that are stored as their distance from the least, in as few bits as the largest needs.
//!
//! `[1000, 1003, 1001]` is the base 1000 and the bits `00 11 01`. Equal numbers take no bits.
//!
//! Pure. Invariant: the same numbers give the same column, however they were added.

use crate::codec::Wire;

/// The words by which a column grows. Doubling would waste a quarter of the index.
const GROWTH_WORDS: usize = 8;

#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
#[wire(ensure = Self::is_valid)]
pub(super) struct PackedColumn {
    base: u64,
    width: u32,
    len: u32,
    words: Vec<u64>,
}

impl PackedColumn {
    pub(super) fn of(numbers: &[u64]) -> Self {
        let base = numbers.iter().copied().min().unwrap_or(0);
        let range = numbers.iter().max().map_or(0, |most| most - base);
        let mut column = Self { base, width: u64::BITS - range.leading_zeros(), ..Self::default() };
        column.words.reserve_exact((numbers.len() * column.width as usize).div_ceil(64));
        numbers.iter().for_each(|number| column.append(number - base));
        column
    }

    pub(super) fn len(&self) -> u32 {
        self.len
    }

    pub(super) fn memory(&self) -> usize {
        size_of_val(&self.words[..])
    }

    pub(super) fn get(&self, position: u32) -> u64 {
        let (word, shift) = self.place(position);
        let Some(low) = self.words.get(word) else { return self.base };
        let high = if shift + self.width > 64 { self.words[word + 1] << (64 - shift) } else { 0 };
        self.base.wrapping_add((low >> shift | high) & self.mask())
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = u64> {
        (0..self.len).map(|at| self.get(at))
    }

    /// The least and the greatest number that the column can have.
    pub(super) fn bounds(&self) -> (u64, u64) {
        (self.base, self.base.saturating_add(self.mask()))
    }

    pub(super) fn push(&mut self, number: u64) {
        if self.len > 0 && number.checked_sub(self.base).is_some_and(|it| it <= self.mask()) {
            return self.append(number - self.base);
        }
        *self = Self::of(&Vec::from_iter(self.iter().chain([number])));
    }

    fn append(&mut self, distance: u64) {
        let (word, shift) = self.place(self.len);
        self.len += 1;
        if self.words.len() < self.word_count() {
            if self.words.len() == self.words.capacity() {
                self.words.reserve_exact(GROWTH_WORDS);
            }
            self.words.push(distance.checked_shr(64 - shift).unwrap_or(0));
        }
        if let Some(low) = self.words.get_mut(word) {
            *low |= distance << shift;
        }
    }

    fn place(&self, position: u32) -> (usize, u32) {
        ((position * self.width / 64) as usize, position * self.width % 64)
    }

    fn mask(&self) -> u64 {
        u64::MAX.checked_shr(64 - self.width).unwrap_or(0)
    }

    fn word_count(&self) -> usize {
        (self.len as usize * self.width as usize).div_ceil(64)
    }

    fn is_valid(&self) -> bool {
        self.width <= 64 && self.words.len() == self.word_count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn pushed_numbers_come_back(numbers: Vec<u64>, shift in 0..64_u32) {
            let numbers = Vec::from_iter(numbers.iter().map(|number| number >> shift));
            let mut column = PackedColumn::default();
            numbers.iter().for_each(|number| column.push(*number));
            assert_eq!(Vec::from_iter((0..column.len()).map(|at| column.get(at))), numbers);
            assert_eq!(column, PackedColumn::of(&numbers));
        }
    }
}
