//! A set of keys in bounded memory. It may contain more keys than were inserted.
//!
//! The set consists of spans. When there are too many, those in the most crowded part of the key space
//! are joined, so `cache:1` and `cache:9` become one span long before `cache:9` and `counter:1` do.
//!
//! Pure. Invariant: the spans are sorted and disjoint.

use std::cmp::Reverse;
use std::sync::Arc;

use zmesh_base::limit::REDIS_KEY_SPANS;

use crate::kv::command::KeyRange;
use crate::rows::key::Key;

/// Keys that share this many bytes count as one.
pub(crate) const BOUND_BYTES_MAX: usize = 128;

/// The first and the last key of each span. Clones share them.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct KeySpans(Arc<Vec<[Key; 2]>>);

impl KeySpans {
    /// Returns `None` unless the spans are sorted and disjoint.
    pub(crate) fn of(spans: Vec<[Key; 2]>) -> Option<Self> {
        let is_valid = spans.iter().all(|[first, last]| first <= last)
            && spans.windows(2).all(|pair| pair[0][1] < pair[1][0]);
        is_valid.then(|| Self(Arc::new(spans)))
    }

    pub(crate) fn insert(&mut self, key: &[u8]) {
        let Err(at) = self.search(key) else { return };
        let spans = Arc::make_mut(&mut self.0);
        let key = Key::new(bound(key));
        spans.insert(at, [key.clone(), key]);
        if spans.len() > REDIS_KEY_SPANS {
            join_nearest(spans);
        }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.search(key).is_ok()
    }

    pub(crate) fn overlaps(&self, range: &KeyRange) -> bool {
        let Err(next) = self.search(&range.start) else { return true };
        self.0.get(next).is_some_and(|[first, _]| range.contains(first.bytes()))
    }

    pub(crate) fn spans(&self) -> &[[Key; 2]] {
        &self.0
    }

    /// The position of the span that contains a key, or else of the next span.
    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let key = bound(key);
        let at = self.0.partition_point(|[_, last]| last.bytes() < key);
        self.0.get(at).filter(|[first, _]| first.bytes() <= key).map(|_| at).ok_or(at)
    }
}

fn bound(key: &[u8]) -> &[u8] {
    &key[..key.len().min(BOUND_BYTES_MAX)]
}

/// Closes a quarter of the gaps, so that the cost is spread over many insertions.
fn join_nearest(spans: &mut Vec<[Key; 2]>) {
    let shared = |at: usize| {
        let before = spans[at - 1][1].bytes();
        let after = spans[at][0].bytes();
        before.iter().zip(after).take_while(|(one, other)| one == other).count()
    };
    let shared = Vec::from_iter((1..spans.len()).map(shared));
    let mut crowding = Vec::with_capacity(shared.len());
    measure_crowding(&shared, 1, &mut crowding);
    let gaps = Vec::from_iter(crowding.into_iter().map(Reverse).zip(0..));
    let narrowest_open = *gaps.clone().select_nth_unstable(spans.len() / 4).1;
    let mut gaps = gaps.into_iter();
    spans.dedup_by(|[_, last], [_, joined]| {
        let is_closed = gaps.next().is_some_and(|gap| gap < narrowest_open);
        if is_closed {
            std::mem::swap(joined, last);
        }
        is_closed
    });
}

/// Rates each gap, given how many bytes its two sides share. In a trie of the spans, the rating is the
/// product of the numbers of branches down to the gap. The shared length would not do: it favours the
/// hashes under `s:` over the few names under `myapp:`.
fn measure_crowding(shared: &[usize], above: u64, crowding: &mut Vec<u64>) {
    let Some(least) = shared.iter().min() else { return };
    let branches = || shared.split(|bytes| bytes == least);
    let own = above.saturating_mul(branches().count() as u64);
    for (number, branch) in branches().enumerate() {
        crowding.extend((number > 0).then_some(own));
        measure_crowding(branch, own, crowding);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_prefixes_do_not_cover_their_neighbours() {
        let mut random = fastrand::Rng::with_seed(1);
        let keys = Vec::from_iter((0..30_000).map(|number| match number % 6 {
            0 => format!("cache:{number}"),
            1 => format!("counter:{}", random.u32(..)),
            2 => format!("tenants/{}/cache/{number}", random.u8(..8)),
            3 => format!("myapp:{}:{number}", ["cache", "queue"][random.usize(..2)]),
            4 => format!("s:{:x}", random.u128(..)),
            _ => format!("{:x}", random.u128(..)),
        }));
        let mut set = KeySpans::default();
        keys.iter().for_each(|key| set.insert(key.as_bytes()));
        assert!(set.spans().len() <= REDIS_KEY_SPANS);
        assert!(keys.iter().all(|key| set.contains(key.as_bytes())));
        assert_eq!(KeySpans::of(set.spans().to_vec()).as_ref(), Some(&set));
        for prefix in ["config/", "myapp:config:", "tenants/4/config"] {
            assert!(!set.overlaps(&KeyRange::prefix(prefix)), "{prefix}");
        }
        assert!(set.overlaps(&KeyRange::prefix("co")));
    }

    #[test]
    fn long_keys_are_found_by_their_beginning() {
        let mut set = KeySpans::default();
        let key = vec![b'k'; 4_000];
        set.insert(&key);
        assert!(set.contains(&key) && set.overlaps(&KeyRange::key(key)));
        assert!(set.overlaps(&KeyRange::prefix("k")) && !set.contains(b"k"));
    }
}
