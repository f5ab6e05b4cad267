//! A queue that stores its items in chunks, which clones share.
//!
//! Pure. Invariant: all chunks but the last have [`CHUNK`] slots, and only the first `taken` slots
//! are empty.

use std::collections::VecDeque;
use std::ops::Range;

use triomphe::Arc;

/// Items per chunk. A clone costs one pointer per chunk, and the first change after it copies one
/// chunk.
const CHUNK: usize = 256;

/// A copy-on-write FIFO queue that is cheap to clone.
#[derive(Clone, Debug)]
pub struct Queue<T> {
    chunks: VecDeque<Arc<Vec<Option<T>>>>,
    taken: usize,
    len: usize,
}

impl<T> Queue<T> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn get(&self, index: usize) -> Option<&T> {
        let slot = index.checked_add(self.taken)?;
        self.chunks.get(slot / CHUNK)?.get(slot % CHUNK)?.as_ref()
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.range(0..self.len)
    }

    pub fn range(&self, indexes: Range<usize>) -> impl DoubleEndedIterator<Item = &T> {
        indexes.filter_map(|index| self.get(index))
    }

    /// The index of the first item for which `is_low` is false. The items must be partitioned by
    /// `is_low`.
    pub fn partition_point(&self, is_low: impl Fn(&T) -> bool) -> usize {
        let is_low = |slot: &Option<T>| slot.as_ref().is_none_or(&is_low);
        let chunks = self.chunks.partition_point(|chunk| chunk.last().is_some_and(is_low));
        let Some(chunk) = self.chunks.get(chunks) else { return self.len };
        chunks * CHUNK + chunk.partition_point(is_low) - self.taken
    }
}

impl<T: Clone> Queue<T> {
    pub fn push_back(&mut self, item: T) {
        match self.chunks.back_mut().filter(|chunk| chunk.len() < CHUNK) {
            Some(chunk) => Arc::make_mut(chunk).push(Some(item)),
            None => self.chunks.push_back(Arc::new(vec![Some(item)])),
        }
        self.len += 1;
    }

    pub fn pop_front(&mut self) -> Option<T> {
        let item = Arc::make_mut(self.chunks.front_mut()?).get_mut(self.taken)?.take();
        self.len -= 1;
        self.taken = (self.taken + 1) % CHUNK;
        if self.taken == 0 {
            self.chunks.pop_front();
        }
        item
    }
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self { chunks: VecDeque::new(), taken: 0, len: 0 }
    }
}

impl<T: PartialEq> PartialEq for Queue<T> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<T: Eq> Eq for Queue<T> {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_and_its_clones_match_vec_deque() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut queue = Queue::default();
        let mut model = VecDeque::new();
        let mut clones = Vec::new();
        for item in 0..40_000_usize {
            if rng.u8(..10) < [8, 5, 1, 4][item / 2_000 % 4] {
                queue.push_back(item);
                model.push_back(item);
            } else {
                assert_eq!(queue.pop_front(), model.pop_front());
            }
            let index = rng.usize(..=model.len());
            assert_eq!((queue.len(), queue.get(index)), (model.len(), model.get(index)));
            let least = model.get(index).copied().unwrap_or(usize::MAX);
            assert_eq!(queue.partition_point(|item| *item < least), index);
            if rng.u8(..) == 0 {
                clones.push((queue.clone(), model.clone()));
            }
        }
        assert!(clones.iter().all(|(queue, model)| queue.iter().eq(model)));
    }
}
