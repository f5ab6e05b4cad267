//! The map against a `BTreeMap`.

use std::collections::BTreeMap;

use fastrand::Rng;

use super::*;

impl SortKey for Vec<u8> {
    fn sort_bytes(&self) -> impl AsRef<[u8]> {
        self
    }
}

/// Asserts the invariants of a subtree and returns its depth.
fn depth<K: SortKey>(tree: &Tree<K, u64>) -> usize {
    assert!(tree.node.len() < FULL);
    let TreeNode::Branch(children) = &*tree.node else {
        assert_eq!(tree.len, tree.node.len());
        return 1;
    };
    assert_eq!(tree.len, children.iter().map(|(_, child)| child.len).sum::<usize>());
    assert!(children.is_sorted_by(|left, right| left.0 < right.0));
    assert!(children.iter().all(|(_, child)| child.node.len() >= LEAST));
    assert!(children.iter().all(|(separator, child)| separator <= child.node.first_key()));
    let depths: Vec<usize> = children.iter().map(|(_, child)| depth(child)).collect();
    assert!(depths.iter().all(|depth| *depth == depths[0]));
    depths[0] + 1
}

fn compare<K: Clone + fmt::Debug + SortKey>(
    (map, model): &(Map<K, u64>, BTreeMap<K, u64>),
    any_key: impl Fn(&mut Rng) -> K,
    rng: &mut Rng,
) {
    let all = Vec::from_iter(model.clone());
    assert_eq!(map.len(), all.len());
    assert!(map.iter().eq(&all));
    assert!((0..=all.len()).all(|at| map.nth(at) == all.get(at)));
    let some: Vec<K> = (0..rng.usize(..70)).map(|_| any_key(rng)).collect();
    assert!(map.get_many::<K>(some.iter()).into_iter().eq(some.iter().map(|it| model.get(it))));
    for key in &some {
        assert_eq!(map.position(key), all.binary_search_by(|it| it.0.cmp(key)));
    }
    for _ in 0..8 {
        let mut bound = || match rng.u8(..3) {
            0 => Bound::Included(any_key(rng)),
            1 => Bound::Excluded(any_key(rng)),
            _ => Bound::Unbounded,
        };
        let bounds = (bound(), bound());
        let mut found = map.range::<K>(bounds.clone()).map(|(key, _)| key);
        let is_within = |key: &&K| RangeBounds::<K>::contains::<K>(&bounds, key);
        let mut expected = model.keys().filter(is_within).peekable();
        while expected.peek().is_some() {
            if rng.bool() {
                assert_eq!(found.next(), expected.next())
            } else {
                assert_eq!(found.next_back(), expected.next_back())
            }
        }
        assert_eq!((found.next(), found.next_back()), (None, None));
    }
}

/// Grows and shrinks a map with ascending, descending and random numbers below `count`, of which
/// `key_of` makes keys. Returns the greatest depth.
fn exercise<K: Clone + fmt::Debug + SortKey>(seed: u64, count: u64, key_of: fn(u64) -> K) -> usize {
    let mut rng = Rng::with_seed(seed);
    let mut map = Map::default();
    let mut model = BTreeMap::new();
    let mut clones = Vec::new();
    for inserts in [9, 5, 0, 0, 9, 1] {
        let order = rng.usize(..3);
        for step in 0..count {
            let key = key_of([step, count - 1 - step, rng.u64(..count)][order]);
            let other = key_of(rng.u64(..count));
            let path = map.find(&other).map(|(_, path)| path);
            if let Some(path) = path {
                assert_eq!(map.get_mut_at(path, &other), model.get_mut(&other));
            }
            if rng.u8(..10) < inserts {
                assert_eq!(map.insert(key.clone(), step), model.insert(key, step));
            } else {
                assert_eq!(map.remove(&key), model.remove_entry(&key));
            }
            if let Some(found) = path.and_then(|outdated| map.get_mut_at(outdated, &other)) {
                assert_eq!(Some(found), model.get_mut(&other));
            }
            let key = key_of(rng.u64(..count));
            map.get_mut(&key).into_iter().chain(model.get_mut(&key)).for_each(|it| *it += 1);
            assert_eq!(map.get(&key), model.get(&key), "seed {seed}");
            if rng.u64(..count) < 3 {
                clones.push((map.clone(), model.clone()));
            }
        }
    }
    clones.push((map, model));
    clones.iter().for_each(|it| compare(it, |rng| key_of(rng.u64(..count)), &mut rng));
    clones.iter().map(|(map, _)| depth(&map.root)).max().unwrap()
}

#[test]
fn map_and_its_clones_match_btree_map() {
    let counts = [3, 70, 2_000, 20_000].into_iter().cycle();
    let runs = (0..zmesh_base::tier::scale(8, 48_u8)).zip(counts);
    let depths = runs.map(|(seed, count)| exercise(seed.into(), count, identity::<u64>));
    assert_eq!(depths.max(), Some(4));
}

/// The keys are prefixes of each other, share more than a node stores, and have the heads that
/// padding and unused slots have.
#[test]
fn keys_that_heads_cannot_tell_apart_are_found() {
    let key_of = |number: u64| {
        let mut key = vec![0xff_u8; [0, 3, 46, 60][usize::try_from(number % 4).unwrap()]];
        let digits = std::iter::successors(Some(number / 4), |rest| Some(rest / 2));
        key.extend(
            digits.take_while(|rest| *rest > 1).map(|it| if it % 2 == 0 { 0 } else { 0xff }),
        );
        key
    };
    for seed in 0..3 {
        exercise(seed, 1_500, key_of);
        exercise(seed, 1_500, |number| (number / 100, number));
    }
}

#[test]
fn differences_are_those_of_the_models() {
    let mut rng = Rng::with_seed(0);
    let mut map = Map::<u64, u64>::default();
    let mut model = BTreeMap::new();
    for changes in [3_000, 0, 1, 2, 5, 40, 900, 1] {
        let old_map = map.clone();
        let old_model = model.clone();
        for _ in 0..changes {
            let key = rng.u64(..2_000);
            let value = rng.u64(..3);
            if value == 0 {
                map.remove(&key);
                model.remove(&key);
            } else {
                map.insert(key, value);
                model.insert(key, value);
            }
        }
        let expected = Vec::from_iter((0..2_000).filter(|it| model.get(it) != old_model.get(it)));
        assert_eq!(Vec::from_iter(map.differences(&old_map).into_iter().copied()), expected);
    }
}
