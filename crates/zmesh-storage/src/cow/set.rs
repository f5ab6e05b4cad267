//! A copy-on-write sorted set.
//!
//! Pure.

use std::fmt;
use std::ops::RangeBounds;

use super::{Map, SortKey};

/// A sorted set that is cheap to clone.
#[derive(Clone)]
pub struct SortedSet<T>(Map<T, ()>);

impl<T: SortKey> SortedSet<T> {
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|(item, ())| item)
    }

    pub fn range(&self, bounds: impl RangeBounds<T>) -> impl Iterator<Item = &T> {
        self.0.range(bounds).map(|(item, ())| item)
    }
}

impl<T: Clone + SortKey> SortedSet<T> {
    pub fn insert(&mut self, item: T) {
        self.0.insert(item, ());
    }

    pub fn remove(&mut self, item: &T) {
        self.0.remove(item);
    }
}

impl<T: fmt::Debug + SortKey> fmt::Debug for SortedSet<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

impl<T> Default for SortedSet<T> {
    fn default() -> Self {
        Self(Map::default())
    }
}

impl<T: SortKey> Eq for SortedSet<T> {}

impl<T: Clone + SortKey> FromIterator<T> for SortedSet<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut set = Self::default();
        items.into_iter().for_each(|item| set.insert(item));
        set
    }
}

impl<T: SortKey> PartialEq for SortedSet<T> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}
