//! A map in which a name finds the entries of all its prefixes.
//!
//! Pure. A lookup tries each length that a prefix has, and not each prefix.

use std::collections::BTreeMap;

use zmesh_base::SmallSet;

#[derive(Debug)]
pub(super) struct Prefixes<T> {
    entries: BTreeMap<Box<[u8]>, T>,
    lengths: SmallSet<usize>,
}

impl<T> Prefixes<T> {
    pub(super) fn insert(&mut self, prefix: &str, value: T) {
        self.lengths.insert(prefix.len());
        self.entries.insert(prefix.as_bytes().into(), value);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.entries.values()
    }

    /// The entries whose prefixes `name` has, longest first.
    pub(super) fn of<'a>(&'a self, name: &[u8]) -> impl Iterator<Item = &'a T> {
        self.lengths.iter().rev().filter_map(move |length| self.entries.get(name.get(..*length)?))
    }
}

impl<T> Default for Prefixes<T> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), lengths: SmallSet::new() }
    }
}
