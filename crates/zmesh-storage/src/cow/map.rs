//! A sorted map whose clones share nodes: a B+ tree with path copying.
//!
//! Pure. Invariants: all leaves have the same depth. A node has fewer than [`FULL`] entries and,
//! unless it is the root, at least [`LEAST`]. A child's separator key is greater than all keys in
//! the preceding children and no greater than any key in that child. On the left edge of the tree,
//! separator keys are unused.

use std::borrow::Borrow;
use std::fmt;
use std::hint::black_box;
use std::ops::{Bound, RangeBounds};

use triomphe::Arc;

/// A node that reaches this many entries is split.
const FULL: usize = 32;
/// A node with fewer entries is merged with a neighbour.
const LEAST: usize = FULL / 4;

/// A copy-on-write sorted map that is cheap to clone.
#[derive(Clone)]
pub struct Map<K, V> {
    root: Arc<Node<K, V>>,
    len: usize,
}

#[derive(Clone)]
enum Node<K, V> {
    Branch(Vec<Child<K, V>>),
    Leaf(Vec<(K, V)>),
}

type Child<K, V> = (K, Arc<Node<K, V>>);

impl<K: Ord, V> Map<K, V> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let mut node = &*self.root;
        loop {
            match node {
                Node::Branch(children) => node = &children[child_for(children, key)].1,
                Node::Leaf(entries) => return Some(&entries[search(entries, key).ok()?].1),
            }
        }
    }

    /// Looks up several keys. All lookups descend one level at a time, so that their cache misses
    /// overlap. `touch` reads part of a key to prefetch it.
    pub fn get_many<T>(&self, keys: &[K], touch: impl Fn(&K) -> T) -> Vec<Option<&V>> {
        let touch = |key: &K| drop(black_box(touch(key)));
        let (mut nodes, mut values) =
            (vec![&*self.root; keys.len()], Vec::with_capacity(keys.len()));
        while values.len() < keys.len() {
            for (node, key) in nodes.iter_mut().zip(keys) {
                match node {
                    Node::Branch(children) => *node = &children[child_for(children, key)].1,
                    Node::Leaf(entries) => {
                        values.push(search(entries, key).ok().map(|at| &entries[at].1))
                    }
                }
            }
            if values.is_empty() {
                black_box(nodes.iter().map(|node| node.len()).sum::<usize>());
                for node in &nodes {
                    match node {
                        Node::Branch(children) => {
                            children.iter().step_by(2).for_each(|it| touch(&it.0))
                        }
                        Node::Leaf(entries) => entries.iter().for_each(|it| touch(&it.0)),
                    }
                }
            }
        }
        values
    }

    pub fn iter(&self) -> Range<'_, K, V> {
        self.range::<K>(..)
    }

    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// The entries within `bounds`; empty if the end precedes the start.
    pub fn range<Q: Ord + ?Sized>(&self, bounds: impl RangeBounds<Q>) -> Range<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let from = (bounds.start_bound(), Bound::Unbounded);
        let to = (Bound::Unbounded, bounds.end_bound());
        let front = self.root.after(&|key| !RangeBounds::<Q>::contains(&from, key.borrow()));
        let back = self.root.up_to(&|key| RangeBounds::<Q>::contains(&to, key.borrow()));
        let has_any = front.first().zip(back.last()).is_some_and(|(first, last)| first.0 <= last.0);
        Range { root: &self.root, front: if has_any { front } else { &[] }, back }
    }
}

impl<K: Clone + Ord, V: Clone> Map<K, V> {
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let mut node = &mut self.root;
        loop {
            match Arc::make_mut(node) {
                Node::Branch(children) => {
                    let at = child_for(children, key);
                    node = &mut children[at].1;
                }
                Node::Leaf(entries) => {
                    return search(entries, key).ok().map(|at| &mut entries[at].1);
                }
            }
        }
    }

    /// Inserts a value and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let root = Arc::make_mut(&mut self.root);
        let former = root.insert(key, value);
        if let Some(right) = root.split_if_full() {
            let left = (right.0.clone(), Arc::clone(&self.root));
            self.root = Arc::new(Node::Branch(vec![left, right]));
        }
        self.len += usize::from(former.is_none());
        former
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let removed = Arc::make_mut(&mut self.root).remove(key)?;
        if let Node::Branch(children) = &*self.root
            && let [(_, only)] = &children[..]
        {
            self.root = Arc::clone(only);
        }
        self.len -= 1;
        Some(removed)
    }
}

impl<K, V> Node<K, V> {
    fn len(&self) -> usize {
        match self {
            Self::Branch(children) => children.len(),
            Self::Leaf(entries) => entries.len(),
        }
    }

    /// The first entry for which `is_low` is false, and the rest of its leaf.
    fn after(&self, is_low: &impl Fn(&K) -> bool) -> &[(K, V)] {
        match self {
            Self::Branch(children) => {
                let children = children[count_low(&children[1..], is_low)..].iter();
                children.map(|it| it.1.after(is_low)).find(|it| !it.is_empty()).unwrap_or_default()
            }
            Self::Leaf(entries) => &entries[count_low(entries, is_low)..],
        }
    }

    /// The last entry for which `is_low` is true, and the preceding entries of its leaf.
    fn up_to(&self, is_low: &impl Fn(&K) -> bool) -> &[(K, V)] {
        match self {
            Self::Branch(children) => {
                let children = children[..=count_low(&children[1..], is_low)].iter().rev();
                children.map(|it| it.1.up_to(is_low)).find(|it| !it.is_empty()).unwrap_or_default()
            }
            Self::Leaf(entries) => &entries[..count_low(entries, is_low)],
        }
    }
}

impl<K: Clone + Ord, V: Clone> Node<K, V> {
    /// Inserts into this subtree. The caller must split this node if it becomes full.
    fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self {
            Self::Branch(children) => {
                let at = child_for(children, &key);
                let child = Arc::make_mut(&mut children[at].1);
                let former = child.insert(key, value);
                if let Some(right) = child.split_if_full() {
                    children.insert(at + 1, right);
                }
                former
            }
            Self::Leaf(entries) => match search(entries, &key) {
                Ok(at) => Some(std::mem::replace(&mut entries[at].1, value)),
                Err(at) => {
                    entries.insert(at, (key, value));
                    None
                }
            },
        }
    }

    /// Removes from this subtree. The caller must merge this node if it becomes too small.
    fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        match self {
            Self::Branch(children) => {
                let at = child_for(children, key);
                let removed = Arc::make_mut(&mut children[at].1).remove(key)?;
                if children[at].1.len() < LEAST {
                    Self::merge(children, at.max(1));
                }
                Some(removed)
            }
            Self::Leaf(entries) => search(entries, key).ok().map(|at| entries.remove(at)),
        }
    }

    /// Merges a child into its left sibling, and splits the result evenly if it is full.
    fn merge(children: &mut Vec<Child<K, V>>, at: usize) {
        let (_, mut right) = children.remove(at);
        let left = Arc::make_mut(&mut children[at - 1].1);
        match (&mut *left, Arc::make_mut(&mut right)) {
            (Self::Branch(left), Self::Branch(right)) => left.append(right),
            (Self::Leaf(left), Self::Leaf(right)) => left.append(right),
            _ => unreachable!("all leaves are equally deep"),
        }
        if let Some(right) = left.split_if_full() {
            children.insert(at, right);
        }
    }

    fn split_if_full(&mut self) -> Option<Child<K, V>> {
        (self.len() >= FULL).then(|| match self {
            Self::Branch(children) => Self::split(children, Self::Branch),
            Self::Leaf(entries) => Self::split(entries, Self::Leaf),
        })
    }

    fn split<T>(entries: &mut Vec<(K, T)>, node: fn(Vec<(K, T)>) -> Self) -> Child<K, V> {
        let right = entries.split_off(entries.len() / 2);
        // Free the spare capacity: if keys are inserted in ascending order, the left half never
        // grows again.
        entries.shrink_to_fit();
        (right[0].0.clone(), Arc::new(node(right)))
    }
}

/// The number of leading entries for which `is_low` is true.
///
/// The standard library's binary search is branchless, so it waits for each key before fetching the
/// next. Branches let the CPU fetch speculatively, which is faster when the map exceeds the caches.
fn count_low<K, T>(entries: &[(K, T)], is_low: impl Fn(&K) -> bool) -> usize {
    const STEP: usize = 5;
    let skipped =
        STEP * entries.chunks_exact(STEP).take_while(|it| is_low(&it[STEP - 1].0)).count();
    skipped + entries[skipped..].iter().take(STEP - 1).take_while(|it| is_low(&it.0)).count()
}

fn child_for<K: Borrow<Q>, V, Q: Ord + ?Sized>(children: &[Child<K, V>], key: &Q) -> usize {
    count_low(&children[1..], |first| first.borrow() <= key)
}

/// The position of a key, or the position at which to insert it.
fn search<K: Borrow<Q>, V, Q: Ord + ?Sized>(entries: &[(K, V)], key: &Q) -> Result<usize, usize> {
    let at = count_low(entries, |other| other.borrow() < key);
    if entries.get(at).is_some_and(|it| it.0.borrow() == key) { Ok(at) } else { Err(at) }
}

/// An ordered iterator over a [`Map`]. It finds each next leaf from the root, so it needs no stack.
pub struct Range<'a, K, V> {
    root: &'a Node<K, V>,
    /// The entries of the current leaf, starting with the next one to return; empty when the
    /// iterator is exhausted.
    front: &'a [(K, V)],
    /// The entries of the last leaf, up to and including the last one in the range.
    back: &'a [(K, V)],
}

impl<'a, K: Ord, V> Iterator for Range<'a, K, V> {
    type Item = &'a (K, V);

    fn next(&mut self) -> Option<Self::Item> {
        let (entry, rest) = self.front.split_first()?;
        self.front = match rest {
            _ if std::ptr::eq(entry, self.back.last()?) => &[],
            [] => self.root.after(&|key| *key <= entry.0),
            rest => rest,
        };
        Some(entry)
    }
}

impl<K: Ord, V> DoubleEndedIterator for Range<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let (entry, rest) = self.back.split_last()?;
        match rest {
            _ if std::ptr::eq(entry, self.front.first()?) => self.front = &[],
            [] => self.back = self.root.up_to(&|key| *key < entry.0),
            rest => self.back = rest,
        }
        Some(entry)
    }
}

impl<K, V> Default for Map<K, V> {
    fn default() -> Self {
        Self { root: Arc::new(Node::Leaf(Vec::new())), len: 0 }
    }
}

impl<K: fmt::Debug + Ord, V: fmt::Debug> fmt::Debug for Map<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter().map(|(key, value)| (key, value))).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use fastrand::Rng;

    use super::*;

    /// Asserts the invariants of a subtree and returns its depth.
    fn depth(node: &Node<u32, u32>) -> usize {
        assert!(node.len() < FULL);
        let Node::Branch(children) = node else { return 1 };
        assert!(children.iter().all(|(_, child)| child.len() >= LEAST));
        let depths: Vec<usize> = children.iter().map(|(_, child)| depth(child)).collect();
        assert!(depths.iter().all(|depth| *depth == depths[0]));
        depths[0] + 1
    }

    fn compare(map: &Map<u32, u32>, model: &BTreeMap<u32, u32>, keys: u32, rng: &mut Rng) {
        assert_eq!(map.len(), model.len());
        assert!(map.iter().copied().eq(model.clone()));
        let some: Vec<u32> = (0..rng.usize(..70)).map(|_| rng.u32(..keys)).collect();
        assert!(
            map.get_many(&some, |key| *key).into_iter().eq(some.iter().map(|it| model.get(it)))
        );
        for _ in 0..8 {
            let mut bound = || {
                let key = rng.u32(..keys);
                [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded][rng.usize(..3)]
            };
            let bounds = (bound(), bound());
            let mut found = map.range(bounds).map(|(key, _)| key);
            let mut expected = model.keys().filter(|key| bounds.contains(key)).peekable();
            while expected.peek().is_some() {
                match rng.bool() {
                    true => assert_eq!(found.next(), expected.next()),
                    false => assert_eq!(found.next_back(), expected.next_back()),
                }
            }
            assert_eq!((found.next(), found.next_back()), (None, None));
        }
    }

    #[test]
    fn map_and_its_clones_match_btree_map() {
        let mut deepest = 0;
        for seed in 0..zmesh_base::tier::scale(8, 48_u8) {
            let mut rng = Rng::with_seed(seed.into());
            let keys = [3, 70, 2_000, 20_000][usize::from(seed % 4)];
            let (mut map, mut model, mut clones) = (Map::default(), BTreeMap::new(), Vec::new());
            // Grow and shrink the map with ascending, descending and random keys.
            for inserts in [9, 5, 0, 0, 9, 1] {
                let order = rng.usize(..3);
                for step in 0..keys {
                    let key = [step, keys - 1 - step, rng.u32(..keys)][order];
                    match rng.u8(..10) < inserts {
                        true => assert_eq!(map.insert(key, step), model.insert(key, step)),
                        false => assert_eq!(map.remove(&key), model.remove_entry(&key)),
                    }
                    let key = rng.u32(..keys);
                    map.get_mut(&key)
                        .into_iter()
                        .chain(model.get_mut(&key))
                        .for_each(|it| *it += 1);
                    assert_eq!(map.get(&key), model.get(&key), "seed {seed}");
                    if rng.u32(..keys) < 3 {
                        clones.push((map.clone(), model.clone()));
                    }
                }
            }
            for (map, model) in clones.iter().chain([&(map, model)]) {
                deepest = deepest.max(depth(&map.root));
                compare(map, model, keys, &mut rng);
            }
        }
        assert_eq!(deepest, 4);
    }
}
