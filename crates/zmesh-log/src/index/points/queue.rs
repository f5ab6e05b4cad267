//! A queue of index points, in chunks that clones share.
//!
//! Pure.

use std::collections::VecDeque;
use std::sync::Arc;

use super::IndexPoint;

/// Points per chunk, the unit of copy-on-write.
const CHUNK: usize = 256;

/// A chunked queue of points.
#[derive(Clone, Debug, Default)]
pub(super) struct PointQueue {
    /// Every chunk but the last holds [`CHUNK`] points.
    chunks: VecDeque<Arc<Vec<IndexPoint>>>,
    /// The number of points popped from the first chunk.
    popped: usize,
    len: usize,
}

impl PointQueue {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn push(&mut self, point: IndexPoint) {
        match self.chunks.back_mut() {
            Some(chunk) if chunk.len() < CHUNK => Arc::make_mut(chunk).push(point),
            Some(_) | None => self.chunks.push_back(Arc::new(vec![point])),
        }
        self.len += 1;
    }

    pub(super) fn pop_front(&mut self) -> Option<IndexPoint> {
        let front = *self.at(0)?;
        self.popped += 1;
        self.len -= 1;
        if self.len == 0 {
            *self = Self::default();
        } else if self.popped == CHUNK {
            self.chunks.pop_front();
            self.popped = 0;
        }
        Some(front)
    }

    pub(super) fn last_mut(&mut self) -> Option<&mut IndexPoint> {
        Arc::make_mut(self.chunks.back_mut()?).last_mut()
    }

    pub(super) fn last(&self) -> Option<&IndexPoint> {
        self.chunks.back()?.last()
    }

    pub(super) fn at(&self, position: usize) -> Option<&IndexPoint> {
        let position = position + self.popped;
        self.chunks.get(position / CHUNK)?.get(position % CHUNK)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &IndexPoint> {
        self.chunks.iter().flat_map(|chunk| chunk.iter()).skip(self.popped)
    }
}

impl PartialEq for PointQueue {
    /// Ignores chunk boundaries.
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other.iter())
    }
}

impl Eq for PointQueue {}
