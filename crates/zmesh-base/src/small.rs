//! Ordered maps and sets that cost little machine code.
//!
//! A `BTreeMap` is compiled again for each pair of key and value types, to about 100 kB without
//! optimization, and each `collect` into one adds a sort. A sorted vector needs a fifth of that.
//!
//! Pure. Invariant: iteration, comparison, `Debug` and `Serialize` give what a B-tree would.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::{Deref, DerefMut};
use std::{fmt, iter, mem, vec};

use litemap::LiteMap;
use serde::{Serialize, Serializer};

/// An ordered map in a sorted vector. The methods that are not listed here are those of [`LiteMap`].
///
/// Use it for a map that has at most a few thousand entries, such as one for each member, link or
/// peer, and for one of any size that is collected once and then only read.
///
/// An insertion or a removal moves the later entries, and the vector never shrinks. So use a
/// `BTreeMap` if clients can make the map grow, if it changes with each message or command, or if
/// it is part of the public API.
#[derive(Clone, Eq, Ord, PartialEq, PartialOrd)]
pub struct SmallMap<K, V>(LiteMap<K, V>);

impl<K, V> SmallMap<K, V> {
    /// An empty map.
    pub const fn new() -> Self {
        Self(LiteMap::new())
    }

    /// The keys, in order.
    pub fn into_keys(self) -> impl Iterator<Item = K> {
        self.into_iter().map(|(key, _)| key)
    }

    /// The values, in the order of their keys.
    pub fn into_values(self) -> impl Iterator<Item = V> {
        self.into_iter().map(|(_, value)| value)
    }

    /// The values, in the order of their keys.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.0.iter_mut().map(|(_, value)| value)
    }

    /// Removes the entry with the lowest key.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        self.edit(|entries| (!entries.is_empty()).then(|| entries.remove(0)))
    }

    /// Removes the entries that `keep` rejects. It visits them in order, and may change the values.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.edit(|entries| entries.retain_mut(|(key, value)| keep(key, value)));
    }

    /// Lends the vector to `change`, which must keep it sorted.
    fn edit<T>(&mut self, change: impl FnOnce(&mut Vec<(K, V)>) -> T) -> T {
        let mut entries = mem::take(&mut self.0).into_tuple_vec();
        let result = change(&mut entries);
        self.0 = LiteMap::from_sorted_store_unchecked(entries);
        result
    }
}

impl<K: Ord, V> SmallMap<K, V> {
    /// Inserts the entries in the order of their keys, so that each is appended.
    fn from_unsorted(mut entries: Vec<Option<(K, V)>>) -> Self {
        let key = |at: usize| entries[at].as_ref().map(|(key, _)| key);
        let positions = sorted_positions(entries.len(), &|a, b| key(a).cmp(&key(b)));
        let mut map = Self(LiteMap::with_capacity(entries.len()));
        for at in positions {
            let (key, value) = entries[at].take().expect("each position occurs once");
            map.insert(key, value);
        }
        map
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SmallMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K, V> Default for SmallMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K, V> Deref for SmallMap<K, V> {
    type Target = LiteMap<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<K, V> DerefMut for SmallMap<K, V> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl<K: Ord, V> Extend<(K, V)> for SmallMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SmallMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        Self::from_iter(entries)
    }
}

/// Takes O(n log n) time. Of several entries with the same key, the last one's value stays.
impl<K: Ord, V> FromIterator<(K, V)> for SmallMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        // A loop is less code than `collect`, and this is compiled for each caller.
        let mut unsorted = Vec::new();
        for entry in entries {
            unsorted.push(Some(entry));
        }
        Self::from_unsorted(unsorted)
    }
}

impl<K, V> IntoIterator for SmallMap<K, V> {
    type IntoIter = vec::IntoIter<(K, V)>;
    type Item = (K, V);

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<'a, K, V> IntoIterator for &'a SmallMap<K, V> {
    type IntoIter = <&'a LiteMap<K, V> as IntoIterator>::IntoIter;
    type Item = (&'a K, &'a V);

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut SmallMap<K, V> {
    type IntoIter = <&'a mut LiteMap<K, V> as IntoIterator>::IntoIter;
    type Item = (&'a K, &'a mut V);

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter_mut()
    }
}

impl<K: Serialize, V: Serialize> Serialize for SmallMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self)
    }
}

/// An ordered set in a sorted vector. [`SmallMap`] says when to use it.
#[derive(Clone, Eq, PartialEq)]
pub struct SmallSet<T>(SmallMap<T, ()>);

impl<T> SmallSet<T> {
    /// An empty set.
    pub const fn new() -> Self {
        Self(SmallMap::new())
    }

    /// The items, in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.0.keys()
    }

    /// The number of items.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Removes all items.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Whether it has no item.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<T: Ord> SmallSet<T> {
    /// Adds an item, and returns whether it is new.
    pub fn insert(&mut self, item: T) -> bool {
        self.0.insert(item, ()).is_none()
    }

    /// Removes an item, and returns whether it was there.
    pub fn remove<Q: Ord + ?Sized>(&mut self, item: &Q) -> bool
    where
        T: Borrow<Q>,
    {
        self.0.remove(item).is_some()
    }

    /// Whether it has this item.
    pub fn contains<Q: Ord + ?Sized>(&self, item: &Q) -> bool
    where
        T: Borrow<Q>,
    {
        self.0.contains_key(item)
    }

    /// The items that `other` lacks, in order.
    pub fn difference(&self, other: &Self) -> impl Iterator<Item = &T> {
        self.iter().filter(|item| !other.contains(*item))
    }
}

impl<T: fmt::Debug> fmt::Debug for SmallSet<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

impl<T> Default for SmallSet<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: Ord> Extend<T> for SmallSet<T> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, items: I) {
        for item in items {
            self.insert(item);
        }
    }
}

impl<T: Ord> FromIterator<T> for SmallSet<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        Self(items.into_iter().map(|item| (item, ())).collect())
    }
}

impl<T> IntoIterator for SmallSet<T> {
    type IntoIter = iter::Map<vec::IntoIter<(T, ())>, fn((T, ())) -> T>;
    type Item = T;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter().map(|(item, ())| item)
    }
}

/// Sorts `0..len` stably. It is not generic, so all maps share the code of one sort.
fn sorted_positions(len: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<usize> {
    let mut positions = Vec::from_iter(0..len);
    positions.sort_by(|a, b| compare(*a, *b));
    positions
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    /// Few distinct keys, so that many occur twice.
    fn entries(rng: &mut fastrand::Rng) -> Vec<(u8, u8)> {
        (0..rng.usize(..60)).map(|_| (rng.u8(..40), rng.u8(..))).collect()
    }

    #[test]
    fn map_matches_btree_map() {
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let collected = entries(&mut rng);
            let mut map = SmallMap::from_iter(collected.clone());
            let mut model = BTreeMap::from_iter(collected);
            let added = entries(&mut rng);
            map.extend(added.clone());
            model.extend(added);
            let keep = |key: &u8, value: &mut u8| {
                *value /= 2;
                key < value
            };
            map.retain(keep);
            model.retain(keep);
            assert_eq!(map.pop_first(), model.pop_first(), "seed {seed}");
            assert_eq!(format!("{map:?}"), format!("{model:?}"), "seed {seed}");
            assert_eq!(rmp_serde::to_vec(&map).unwrap(), rmp_serde::to_vec(&model).unwrap());
        }
    }

    #[test]
    fn set_matches_btree_set() {
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let collected = entries(&mut rng);
            let mut set: SmallSet<_> = collected.iter().map(|it| it.0).collect();
            let mut model: BTreeSet<_> = collected.iter().map(|it| it.0).collect();
            for (added, removed) in entries(&mut rng) {
                assert_eq!(set.insert(added), model.insert(added), "seed {seed}");
                assert_eq!(set.remove(&removed), model.remove(&removed), "seed {seed}");
            }
            assert_eq!(format!("{set:?}"), format!("{model:?}"), "seed {seed}");
        }
    }
}
