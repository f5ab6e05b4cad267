//! The sorted entries of one tree node, and the search among them.
//!
//! In a large map, reading a key is a cache miss, and two if the key is on the heap. A node
//! therefore stores the prefix that its keys share, and the next four bytes of each key: its head.
//! A search compares the heads, which are adjacent in memory, and reads only the keys that tie.
//!
//! Pure. Invariant: the [sort bytes](SortKey) of every key start with the prefix.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::hint::black_box;
use std::ops::{Deref, Range};

use super::SortKey;

/// A node that reaches this many entries is split.
pub(super) const FULL: usize = 32;
/// A node has space for a multiple of this many entries. Doubling it would waste up to half, and
/// exact sizes would leave holes that no other node fits into.
const CAPACITY_STEP: usize = 8;
/// The longest prefix that is stored. Keys that share more than this and their head all tie.
const PREFIX_BYTES_MAX: usize = 48;

/// Entries in the order of their keys. The owner splits them when there are [`FULL`].
pub(super) struct SortedEntries<K, T> {
    list: Vec<(K, T)>,
    prefix: [u8; PREFIX_BYTES_MAX],
    prefix_len: usize,
    /// The head of each key, followed by `u32::MAX`.
    heads: [u32; FULL],
}

impl<K: SortKey, T> SortedEntries<K, T> {
    pub(super) fn new(list: Vec<(K, T)>) -> Self {
        let mut entries = Self { list, ..Self::default() };
        entries.reindex();
        entries
    }

    pub(super) fn insert(&mut self, at: usize, key: K, value: T) {
        let head = self.head(key.sort_bytes().as_ref());
        self.reserve(1);
        self.list.insert(at, (key, value));
        let Ok(head) = head else { return self.reindex() };
        self.heads.copy_within(at..FULL - 1, at + 1);
        self.heads[at] = head;
    }

    /// Replaces the first key with a lower one.
    pub(super) fn lower_first(&mut self, key: K) {
        let head = self.head(key.sort_bytes().as_ref());
        self.list[0].0 = key;
        let Ok(head) = head else { return self.reindex() };
        self.heads[0] = head;
    }

    pub(super) fn remove(&mut self, at: usize) -> (K, T) {
        self.heads.copy_within(at + 1.., at);
        self.heads[FULL - 1] = u32::MAX;
        self.list.remove(at)
    }

    /// Moves all entries of the right neighbour here.
    pub(super) fn append(&mut self, right: &mut Self) {
        self.reserve(right.len());
        self.list.append(&mut right.list);
        self.reindex();
    }

    /// Removes and returns the upper half.
    pub(super) fn split(&mut self) -> Self {
        let right = self.list.split_off(self.list.len() / 2);
        // Free the spare capacity: if keys are inserted in ascending order, the left half never
        // grows again.
        self.list.shrink_to_fit();
        self.reindex();
        Self::new(right)
    }

    pub(super) fn value_mut(&mut self, at: usize) -> &mut T {
        &mut self.list[at].1
    }

    /// The position of a key, or the position at which to insert it.
    #[inline]
    pub(super) fn search<Q: SortKey + ?Sized>(&self, key: &Q) -> Result<usize, usize>
    where
        K: Borrow<Q>,
    {
        self.search_among(self.ties(key), key)
    }

    /// The positions of the keys that only a comparison can tell from `key`. Those before them are
    /// less, and those after them greater.
    #[inline]
    pub(super) fn ties<Q: SortKey + ?Sized>(&self, key: &Q) -> Range<usize> {
        match self.head(key.sort_bytes().as_ref()) {
            Ok(head) => {
                let start = self.count_heads(|it| it < head);
                let end = match self.heads.get(start..start + 2) {
                    Some(&[first, second]) if second != head => start + usize::from(first == head),
                    Some(_) | None => self.count_heads(|it| it <= head),
                };
                start..end.min(self.list.len())
            }
            Err(Ordering::Less) => 0..0,
            Err(Ordering::Equal | Ordering::Greater) => self.list.len()..self.list.len(),
        }
    }

    /// The number of low heads, without the last, which no key has while the node is searched. A
    /// fixed number of steps needs neither branches nor bounds checks.
    #[inline]
    fn count_heads(&self, is_low: impl Fn(u32) -> bool) -> usize {
        (0..FULL.ilog2()).rev().fold(0, |count, bit| {
            let more = count + (1 << bit);
            if is_low(self.heads[more - 1]) { more } else { count }
        })
    }

    /// Completes a [search](Self::search), given the [ties](Self::ties) of the key.
    ///
    /// The standard library's binary search is branchless, so it waits for each key before fetching
    /// the next. Branches let the CPU fetch speculatively.
    #[inline]
    pub(super) fn search_among<Q: Ord + ?Sized>(
        &self,
        Range { mut start, mut end }: Range<usize>,
        key: &Q,
    ) -> Result<usize, usize>
    where
        K: Borrow<Q>,
    {
        while start < end {
            let middle = start.midpoint(end);
            match key.cmp(self.list[middle].0.borrow()) {
                Ordering::Less => end = middle,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => start = middle + 1,
            }
        }
        Err(start)
    }

    /// Prefetches what [`ties`](Self::ties) reads into the CPU cache.
    pub(super) fn prefetch(&self) {
        let heads = [self.heads[0], self.heads[FULL / 2], self.heads[FULL - 1]];
        black_box((self.list.len(), self.prefix_len, self.prefix[0], heads));
    }

    /// The head of a key or, if the key lacks the prefix, how it compares to all keys here.
    #[inline]
    fn head(&self, bytes: &[u8]) -> Result<u32, Ordering> {
        let prefix = &self.prefix[..self.prefix_len];
        match bytes.split_at_checked(prefix.len()) {
            Some((start, rest)) if is_same(start, prefix) => Ok(padded(rest)),
            Some(_) | None => Err(bytes.cmp(prefix)),
        }
    }

    fn reserve(&mut self, more: usize) {
        let len = self.list.len();
        if len + more > self.list.capacity() {
            self.list.reserve_exact((len + more).next_multiple_of(CAPACITY_STEP) - len);
        }
    }

    fn reindex(&mut self) {
        let Some((first, last)) = self.list.first().zip(self.list.last()) else { return };
        let first = first.0.sort_bytes();
        let last = last.0.sort_bytes();
        let first = first.as_ref();
        let last = last.as_ref();
        let shared = first.iter().zip(last).take(PREFIX_BYTES_MAX).take_while(|(a, b)| a == b);
        self.prefix_len = shared.count();
        self.prefix[..self.prefix_len].copy_from_slice(&first[..self.prefix_len]);
        self.heads = [u32::MAX; FULL];
        for (head, (key, _)) in self.heads.iter_mut().zip(&self.list) {
            *head = padded(&key.sort_bytes().as_ref()[self.prefix_len..]);
        }
    }
}

/// Compares short strings of equal length. A call of `memcmp` would cost more than their words.
#[inline]
fn is_same(one: &[u8], other: &[u8]) -> bool {
    match (one.last_chunk::<8>(), other.last_chunk::<8>()) {
        (Some(last), Some(other_last)) => {
            let mut words = one.as_chunks::<8>().0.iter().zip(other.as_chunks::<8>().0);
            last == other_last && words.all(|(one, other)| one == other)
        }
        _ => match (one.first_chunk::<4>(), other.first_chunk::<4>()) {
            (Some(first), Some(other_first)) => {
                first == other_first && one.last_chunk::<4>() == other.last_chunk::<4>()
            }
            _ => one.iter().zip(other).all(|(one, other)| one == other),
        },
    }
}

/// The first four bytes as a number. Missing ones count as zero.
#[inline]
fn padded(bytes: &[u8]) -> u32 {
    u32::from_be_bytes(match *bytes {
        [a, b, c, d, ..] => [a, b, c, d],
        [a, b, c] => [a, b, c, 0],
        [a, b] => [a, b, 0, 0],
        [a] => [a, 0, 0, 0],
        [] => [0; 4],
    })
}

impl<K: Clone, T: Clone> Clone for SortedEntries<K, T> {
    /// A node is copied in order to be changed, so the copy has space for another entry.
    fn clone(&self) -> Self {
        let mut list = Vec::with_capacity((self.list.len() + 1).next_multiple_of(CAPACITY_STEP));
        list.extend_from_slice(&self.list);
        Self { list, ..*self }
    }
}

impl<K, T> Default for SortedEntries<K, T> {
    fn default() -> Self {
        let prefix = [0; PREFIX_BYTES_MAX];
        let heads = [u32::MAX; FULL];
        Self { list: Vec::new(), prefix, prefix_len: 0, heads }
    }
}

impl<K, T> Deref for SortedEntries<K, T> {
    type Target = [(K, T)];

    fn deref(&self) -> &[(K, T)] {
        &self.list
    }
}
