//! A sorted map whose clones share nodes: a B+ tree with path copying.
//!
//! A branch knows the number of entries below each child, so the map converts between keys and
//! positions in logarithmic time.
//!
//! Pure. Invariants: all leaves have the same depth. A node has fewer than [`FULL`] entries and,
//! unless it is the root, at least [`LEAST`]. A child's separator key is greater than all keys in
//! the preceding children and no greater than any key in that child. If the child is a branch, it
//! is also that branch's first separator.

mod entries;

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::convert::identity;
use std::fmt;
use std::hint::black_box;
use std::num::NonZeroU64;
use std::ops::{Bound, RangeBounds};

use triomphe::Arc;

use super::SortKey;
use entries::{FULL, SortedEntries};

/// A node with fewer entries is merged with a neighbour.
const LEAST: usize = FULL / 4;
/// More levels would take more entries than there are addresses.
const DEPTH_MAX: usize = 2 + (usize::BITS / LEAST.ilog2()) as usize;

/// A copy-on-write sorted map that is cheap to clone.
#[derive(Clone)]
pub struct Map<K, V> {
    root: Tree<K, V>,
}

/// Where a key was found: its index in each node from the root down. A change of the map may outdate
/// it, which [`Map::get_mut_at`] notices.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct MapPath(NonZeroU64);

/// A node, and the number of entries in its leaves.
#[derive(Clone)]
struct Tree<K, V> {
    node: Arc<TreeNode<K, V>>,
    len: usize,
}

#[derive(Clone)]
enum TreeNode<K, V> {
    Branch(SortedEntries<K, Tree<K, V>>),
    Leaf(SortedEntries<K, V>),
}

impl<K: SortKey, V> Map<K, V> {
    pub fn len(&self) -> usize {
        self.root.len
    }

    pub fn is_empty(&self) -> bool {
        self.root.len == 0
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    pub fn get<Q: SortKey + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.find(key).map(|(value, _)| value)
    }

    /// Like [`get`](Self::get), with the path that saves a second search.
    pub fn find<Q: SortKey + ?Sized>(&self, key: &Q) -> Option<(&V, MapPath)>
    where
        K: Borrow<Q>,
    {
        let mut node = &*self.root.node;
        let mut path = NonZeroU64::MIN;
        let mut shift = 1;
        loop {
            let found = node.search(key);
            path |= (child(found) as u64).wrapping_shl(shift);
            shift += FULL.ilog2();
            match node {
                TreeNode::Branch(children) => node = &children[child(found)].1.node,
                TreeNode::Leaf(entries) => return Some((&entries[found.ok()?].1, MapPath(path))),
            }
        }
    }

    /// Looks up several keys. All lookups advance one step at a time, so that their cache misses
    /// overlap.
    pub fn get_many<'k, Q: SortKey + ?Sized + 'k>(
        &self,
        keys: impl Iterator<Item = &'k Q>,
    ) -> Vec<Option<&V>>
    where
        K: Borrow<Q>,
    {
        let mut lookups = Vec::from_iter(keys.map(|key| (key, &*self.root.node, 0..0)));
        let mut values = Vec::with_capacity(lookups.len());
        while values.len() < lookups.len() {
            for (key, node, ties) in &mut lookups {
                *ties = match *node {
                    TreeNode::Branch(children) => {
                        let ties = children.ties(*key);
                        black_box(children[ties.end.saturating_sub(1)].1.len);
                        ties
                    }
                    TreeNode::Leaf(entries) => {
                        let ties = entries.ties(*key);
                        let tie = entries[ties.clone()].first();
                        black_box(tie.and_then(|it| it.0.sort_bytes().as_ref().first().copied()));
                        ties
                    }
                };
            }
            for (key, node, ties) in &mut lookups {
                match *node {
                    TreeNode::Branch(children) => {
                        *node = &children[child(children.search_among(ties.clone(), *key))].1.node;
                    }
                    TreeNode::Leaf(entries) => {
                        let at = entries.search_among(ties.clone(), *key).ok();
                        values.push(at.map(|at| &entries[at].1));
                    }
                }
            }
            for (_, node, _) in &lookups {
                match node {
                    TreeNode::Branch(children) => children.prefetch(),
                    TreeNode::Leaf(entries) => entries.prefetch(),
                }
            }
        }
        values
    }

    /// The position of a key in the order of all keys.
    ///
    /// # Errors
    ///
    /// The key is missing. The error is the position that it would get.
    pub fn position<Q: SortKey + ?Sized>(&self, key: &Q) -> Result<usize, usize>
    where
        K: Borrow<Q>,
    {
        let mut node = &*self.root.node;
        let mut before = 0;
        loop {
            match node {
                TreeNode::Branch(children) => {
                    let at = child(children.search(key));
                    before += children[..at].iter().map(|it| it.1.len).sum::<usize>();
                    node = &children[at].1.node;
                }
                TreeNode::Leaf(entries) => {
                    return entries.search(key).map(|at| before + at).map_err(|at| before + at);
                }
            }
        }
    }

    /// The entry at a [position](Self::position).
    pub fn nth(&self, mut position: usize) -> Option<&(K, V)> {
        let mut node = &*self.root.node;
        loop {
            match node {
                TreeNode::Branch(children) => {
                    let mut trees = children.iter().map(|(_, tree)| tree);
                    let mut tree = trees.next()?;
                    while position >= tree.len {
                        position -= tree.len;
                        tree = trees.next()?;
                    }
                    node = &tree.node;
                }
                TreeNode::Leaf(entries) => return entries.get(position),
            }
        }
    }

    pub fn iter(&self) -> Range<'_, K, V> {
        self.range::<K>(..)
    }

    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// The entries within `bounds`; empty if the end precedes the start.
    pub fn range<Q: SortKey + ?Sized>(&self, bounds: impl RangeBounds<Q>) -> Range<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let root = &*self.root.node;
        let front = root.after(bounds.start_bound());
        let back = root.up_to(bounds.end_bound());
        let has_any = front.first().zip(back.last()).is_some_and(|(first, last)| first.0 <= last.0);
        Range { root, front: if has_any { front } else { &[] }, back }
    }
}

impl<K: Clone + SortKey, V: Clone> Map<K, V> {
    pub fn get_mut<Q: SortKey + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let mut tree = &mut self.root;
        loop {
            match Arc::make_mut(&mut tree.node) {
                TreeNode::Branch(children) => {
                    let at = child(children.search(key));
                    tree = children.value_mut(at);
                }
                TreeNode::Leaf(entries) => {
                    let at = entries.search(key).ok()?;
                    return Some(entries.value_mut(at));
                }
            }
        }
    }

    /// The value of a key, if that is still at the end of its path.
    pub fn get_mut_at<Q: SortKey + ?Sized>(&mut self, path: MapPath, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let mut tree = &mut self.root;
        let mut path = path.0.get() >> 1;
        loop {
            let at = usize::try_from(path % FULL as u64).ok()?;
            path /= FULL as u64;
            match Arc::make_mut(&mut tree.node) {
                TreeNode::Branch(children) => {
                    children.get(at)?;
                    tree = children.value_mut(at);
                }
                TreeNode::Leaf(entries) => {
                    return (entries.get(at)?.0.borrow() == key).then(|| entries.value_mut(at));
                }
            }
        }
    }

    /// Inserts a value and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let mut former = None;
        self.upsert::<K>(&key.clone(), |found| {
            let Some(found) = found else { return Some((key, value)) };
            former = Some(std::mem::replace(found, value));
            None
        });
        former
    }

    /// Passes the value of a key to `change`. If the key is missing, `change` may return its entry,
    /// which is inserted without another search.
    pub fn upsert<Q: SortKey + ?Sized>(
        &mut self,
        key: &Q,
        change: impl FnOnce(Option<&mut V>) -> Option<(K, V)>,
    ) where
        K: Borrow<Q>,
    {
        let mut path = [0; DEPTH_MAX];
        let mut depth = 0;
        let mut tree = &mut self.root;
        let found = loop {
            let node = Arc::make_mut(&mut tree.node);
            let found = node.search(key);
            match (node, found) {
                (TreeNode::Leaf(entries), Ok(at)) => break Some(entries.value_mut(at)),
                (TreeNode::Leaf(_), Err(at)) => {
                    path[depth] = at;
                    break None;
                }
                (TreeNode::Branch(children), found) => {
                    path[depth] = through(found);
                    tree = children.value_mut(child(found));
                    depth += 1;
                }
            }
        };
        let is_missing = found.is_none();
        let Some((key, value)) = change(found).filter(|_| is_missing) else { return };
        self.root.insert(&path[..=depth], key, value);
        if self.root.node.len() == FULL {
            let right = self.root.split();
            let left = (self.root.node.first_key().clone(), self.root.clone());
            self.root = Tree::new(TreeNode::Branch(SortedEntries::new(vec![left, right])));
        }
    }

    pub fn remove<Q: SortKey + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let removed = self.root.remove(key)?;
        if let TreeNode::Branch(children) = &*self.root.node
            && let [(_, only)] = &children[..]
        {
            self.root = only.clone();
        }
        Some(removed)
    }
}

impl<K, V> Tree<K, V> {
    fn new(node: TreeNode<K, V>) -> Self {
        let len = match &node {
            TreeNode::Branch(children) => children.iter().map(|it| it.1.len).sum(),
            TreeNode::Leaf(entries) => entries.len(),
        };
        Self { node: Arc::new(node), len }
    }
}

impl<K: Clone + SortKey, V: Clone> Tree<K, V> {
    /// Inserts a missing key. For each node down to the leaf, `path` has the number of lesser or equal
    /// keys. The caller must split this tree if its node becomes full.
    fn insert(&mut self, path: &[usize], key: K, value: V) {
        self.len += 1;
        match Arc::make_mut(&mut self.node) {
            TreeNode::Branch(children) => {
                if path[0] == 0 {
                    children.lower_first(key.clone());
                }
                let at = path[0].saturating_sub(1);
                children.value_mut(at).insert(&path[1..], key, value);
                Self::split_child_if_full(children, at);
            }
            TreeNode::Leaf(entries) => entries.insert(path[0], key, value),
        }
    }

    /// The caller must merge this tree if its node becomes too small.
    fn remove<Q: SortKey + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let removed = match Arc::make_mut(&mut self.node) {
            TreeNode::Branch(children) => {
                let at = child(children.search(key));
                let removed = children.value_mut(at).remove(key)?;
                if children[at].1.node.len() < LEAST {
                    Self::merge(children, at.max(1));
                }
                removed
            }
            TreeNode::Leaf(entries) => {
                let at = entries.search(key).ok()?;
                entries.remove(at)
            }
        };
        self.len -= 1;
        Some(removed)
    }

    /// Merges a child into its left sibling, and splits the result evenly if it is full.
    fn merge(children: &mut SortedEntries<K, Self>, at: usize) {
        let (_, mut right) = children.remove(at);
        let left = children.value_mut(at - 1);
        left.len += right.len;
        match (Arc::make_mut(&mut left.node), Arc::make_mut(&mut right.node)) {
            (TreeNode::Branch(left), TreeNode::Branch(right)) => left.append(right),
            (TreeNode::Leaf(left), TreeNode::Leaf(right)) => left.append(right),
            _ => unreachable!("all leaves are equally deep"),
        }
        Self::split_child_if_full(children, at - 1);
    }

    #[inline]
    fn split_child_if_full(children: &mut SortedEntries<K, Self>, at: usize) {
        if children[at].1.node.len() >= FULL {
            let (separator, right) = children.value_mut(at).split();
            children.insert(at + 1, separator, right);
        }
    }

    /// Returns the upper half with its separator.
    fn split(&mut self) -> (K, Self) {
        let right = Self::new(match Arc::make_mut(&mut self.node) {
            TreeNode::Branch(children) => TreeNode::Branch(children.split()),
            TreeNode::Leaf(entries) => TreeNode::Leaf(entries.split()),
        });
        self.len -= right.len;
        (right.node.first_key().clone(), right)
    }
}

impl<K: SortKey, V> TreeNode<K, V> {
    fn len(&self) -> usize {
        match self {
            Self::Branch(children) => children.len(),
            Self::Leaf(entries) => entries.len(),
        }
    }

    #[inline]
    fn search<Q: SortKey + ?Sized>(&self, key: &Q) -> Result<usize, usize>
    where
        K: Borrow<Q>,
    {
        match self {
            Self::Branch(children) => children.search(key),
            Self::Leaf(entries) => entries.search(key),
        }
    }

    fn first_key(&self) -> &K {
        match self {
            Self::Branch(children) => &children[0].0,
            Self::Leaf(entries) => &entries[0].0,
        }
    }

    /// The first entry within a lower bound, and the rest of its leaf.
    fn after<Q: SortKey + ?Sized>(&self, bound: Bound<&Q>) -> &[(K, V)]
    where
        K: Borrow<Q>,
    {
        match (self, bound) {
            (Self::Branch(children), Bound::Unbounded) => children[0].1.node.after(bound),
            (Self::Branch(children), Bound::Excluded(key) | Bound::Included(key)) => {
                let trees = children[child(children.search(key))..].iter();
                trees.map(|it| it.1.node.after(bound)).find(|it| !it.is_empty()).unwrap_or_default()
            }
            (Self::Leaf(entries), Bound::Unbounded) => &entries[..],
            (Self::Leaf(entries), Bound::Excluded(key)) => &entries[through(entries.search(key))..],
            (Self::Leaf(entries), Bound::Included(key)) => &entries[below(entries.search(key))..],
        }
    }

    /// The last entry within an upper bound, and the preceding entries of its leaf.
    fn up_to<Q: SortKey + ?Sized>(&self, bound: Bound<&Q>) -> &[(K, V)]
    where
        K: Borrow<Q>,
    {
        match (self, bound) {
            (Self::Branch(children), Bound::Unbounded) => {
                children[children.len() - 1].1.node.up_to(bound)
            }
            (Self::Branch(children), Bound::Excluded(key) | Bound::Included(key)) => {
                let trees = children[..through(children.search(key))].iter().rev();
                trees.map(|it| it.1.node.up_to(bound)).find(|it| !it.is_empty()).unwrap_or_default()
            }
            (Self::Leaf(entries), Bound::Unbounded) => &entries[..],
            (Self::Leaf(entries), Bound::Excluded(key)) => &entries[..below(entries.search(key))],
            (Self::Leaf(entries), Bound::Included(key)) => &entries[..through(entries.search(key))],
        }
    }
}

/// From the result of a search, the number of lesser keys.
#[inline]
fn below(found: Result<usize, usize>) -> usize {
    found.unwrap_or_else(identity)
}

/// From the result of a search, the number of keys that are not greater.
#[inline]
fn through(found: Result<usize, usize>) -> usize {
    found.map_or_else(identity, |at| at + 1)
}

/// From the result of a search in a branch, the child to which the key belongs.
#[inline]
fn child(found: Result<usize, usize>) -> usize {
    through(found).saturating_sub(1)
}

/// An ordered iterator over a [`Map`]. It finds each next leaf from the root, so it needs no stack.
pub struct Range<'a, K, V> {
    root: &'a TreeNode<K, V>,
    /// The entries of the current leaf, starting with the next one to return; empty when the
    /// iterator is exhausted.
    front: &'a [(K, V)],
    /// The entries of the last leaf, up to and including the last one in the range.
    back: &'a [(K, V)],
}

impl<'a, K: SortKey, V> Iterator for Range<'a, K, V> {
    type Item = &'a (K, V);

    fn next(&mut self) -> Option<Self::Item> {
        let (entry, rest) = self.front.split_first()?;
        self.front = match rest {
            _ if std::ptr::eq(entry, self.back.last()?) => &[],
            [] => self.root.after::<K>(Bound::Excluded(&entry.0)),
            rest => rest,
        };
        Some(entry)
    }
}

impl<K: SortKey, V> DoubleEndedIterator for Range<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let (entry, rest) = self.back.split_last()?;
        match rest {
            _ if std::ptr::eq(entry, self.front.first()?) => self.front = &[],
            [] => self.back = self.root.up_to::<K>(Bound::Excluded(&entry.0)),
            rest => self.back = rest,
        }
        Some(entry)
    }
}

impl<K: SortKey, V: PartialEq> Map<K, V> {
    /// The keys at which two maps differ, in order. The leaves that they share are not compared.
    pub fn differences<'a>(&'a self, other: &'a Self) -> Vec<&'a K> {
        let mut keys = Vec::new();
        let [mut left, mut right] = [self.iter(), other.iter()];
        loop {
            let order = match (left.front.first(), right.front.first()) {
                (None, None) => return keys,
                (Some(one), Some(other)) if std::ptr::eq(one, other) => {
                    left.front = &left.front[left.front.len() - 1..];
                    right.front = left.front;
                    Ordering::Equal
                }
                (Some(one), Some(other)) => one.0.cmp(&other.0),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
            };
            let one = order.is_le().then(|| left.next()).flatten();
            let other = order.is_ge().then(|| right.next()).flatten();
            if one.map(|it| &it.1) != other.map(|it| &it.1) {
                keys.extend(one.or(other).map(|it| &it.0));
            }
        }
    }
}

impl<K: SortKey, V: PartialEq> PartialEq for Map<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.differences(other).is_empty()
    }
}

impl<K: SortKey, V: Eq> Eq for Map<K, V> {}

impl<K, V> Default for Map<K, V> {
    fn default() -> Self {
        Self { root: Tree::new(TreeNode::Leaf(SortedEntries::default())) }
    }
}

impl<K: fmt::Debug + SortKey, V: fmt::Debug> fmt::Debug for Map<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter().map(|(key, value)| (key, value))).finish()
    }
}

#[cfg(test)]
mod tests;
