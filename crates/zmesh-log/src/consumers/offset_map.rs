//! A map by offset that may have millions of entries.
//!
//! Snapshots and standbys clone a consumer group while it runs, so clones share memory. Pure.

use std::ops::RangeBounds;

use crate::cow::Map;

#[derive(Clone, Debug)]
pub(super) struct OffsetMap<V>(Map<u64, V>);

impl<V: Clone> OffsetMap<V> {
    pub(super) fn insert(&mut self, offset: u64, value: V) -> Option<V> {
        self.0.insert(offset, value)
    }

    pub(super) fn remove(&mut self, offset: &u64) -> Option<V> {
        if self.is_empty() { None } else { self.0.remove(offset).map(|(_, value)| value) }
    }

    pub(super) fn get_mut(&mut self, offset: &u64) -> Option<&mut V> {
        self.0.get_mut(offset)
    }

    pub(super) fn change_all(&mut self, change: impl Fn(&mut V)) {
        let changed = self.iter().map(|(offset, value)| {
            let mut value = value.clone();
            change(&mut value);
            (*offset, value)
        });
        *self = changed.collect();
    }

    /// Removes the entries below `first`, and returns their number.
    pub(super) fn cut(&mut self, first: u64) -> u64 {
        let before = self.len();
        while let Some(oldest) = self.first().filter(|oldest| *oldest < first) {
            self.remove(&oldest);
        }
        (before - self.len()) as u64
    }

    /// The entries at these offsets.
    pub(super) fn only(&self, offsets: &[u64]) -> Self {
        offsets.iter().filter_map(|offset| Some((*offset, self.get(offset)?.clone()))).collect()
    }

    /// Completes the entries that were taken from a map with [`only`](Self::only), from an
    /// `earlier` state of that map which differs only at these offsets.
    pub(super) fn complete(&mut self, earlier: &Self, offsets: &[u64]) {
        let changed = std::mem::replace(self, earlier.clone());
        offsets.iter().for_each(|offset| _ = self.remove(offset));
        self.extend(changed.iter().map(|(offset, value)| (*offset, value.clone())));
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn get(&self, offset: &u64) -> Option<&V> {
        if self.is_empty() { None } else { self.0.get(offset) }
    }

    pub(super) fn contains_key(&self, offset: &u64) -> bool {
        self.get(offset).is_some()
    }

    /// The lowest offset. Every command of a queue asks, and most of these maps are empty.
    pub(super) fn first(&self) -> Option<u64> {
        if self.is_empty() { None } else { self.keys().next().copied() }
    }

    /// The number of entries below an offset.
    pub(super) fn count_below(&self, offset: u64) -> u64 {
        self.0.position(&offset).unwrap_or_else(|position| position) as u64
    }

    pub(super) fn range(
        &self,
        offsets: impl RangeBounds<u64>,
    ) -> impl DoubleEndedIterator<Item = (&u64, &V)> {
        self.0.range(offsets).map(|(offset, value)| (offset, value))
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (&u64, &V)> {
        self.range(..)
    }

    pub(super) fn keys(&self) -> impl DoubleEndedIterator<Item = &u64> {
        self.iter().map(|(offset, _)| offset)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &V> {
        self.0.values()
    }
}

impl<V: Clone + PartialEq> OffsetMap<V> {
    /// The offsets at which two maps differ.
    pub(super) fn differences(&self, other: &Self) -> Vec<u64> {
        self.0.differences(&other.0).into_iter().copied().collect()
    }
}

impl<V> Default for OffsetMap<V> {
    fn default() -> Self {
        Self(Map::default())
    }
}

impl<V: Clone + PartialEq> PartialEq for OffsetMap<V> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<V: Clone + Eq> Eq for OffsetMap<V> {}

impl<V: Clone> Extend<(u64, V)> for OffsetMap<V> {
    fn extend<T: IntoIterator<Item = (u64, V)>>(&mut self, entries: T) {
        entries.into_iter().for_each(|(offset, value)| _ = self.insert(offset, value));
    }
}

impl<V: Clone> FromIterator<(u64, V)> for OffsetMap<V> {
    fn from_iter<T: IntoIterator<Item = (u64, V)>>(entries: T) -> Self {
        let mut map = Self::default();
        map.extend(entries);
        map
    }
}
