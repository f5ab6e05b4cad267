//! The age limits of a Raft group's topics.
//!
//! Every append needs the shortest limit, so it must be available without scanning all topics.
//!
//! Pure. Invariant: `counts` maps each age in `of` to the number of topics with that age.

use std::collections::BTreeMap;

use bytes::Bytes;

/// Age limits in seconds, with fast access to the shortest.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Ages {
    /// The age limit by topic name.
    of: BTreeMap<Bytes, u32>,
    /// The number of topics per age limit.
    counts: BTreeMap<u32, usize>,
}

impl Ages {
    /// Sets a topic's age limit; `None` removes it.
    pub(crate) fn set(&mut self, name: &Bytes, age: Option<u32>) {
        if let Some(before) = self.of.remove(name)
            && let Some(count) = self.counts.get_mut(&before)
        {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&before);
            }
        }
        if let Some(age) = age {
            // Copy the name: it may be a slice that would keep a whole frame alive.
            self.of.insert(Bytes::copy_from_slice(name), age);
            *self.counts.entry(age).or_default() += 1;
        }
    }

    /// The shortest age limit, if any.
    pub(crate) fn shortest(&self) -> Option<u32> {
        self.counts.first_key_value().map(|(age, _)| *age)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// After any sequence of changes, the minimum reflects the current topics, and removed
        /// topics use no memory.
        #[test]
        fn shortest_is_known_after_every_change(
            steps in prop::collection::vec((0_u8..6, prop::option::of(1_u32..5)), 1..60),
        ) {
            let mut ages = Ages::default();
            let mut model = BTreeMap::new();
            for (topic, age) in steps {
                ages.set(&Bytes::from(vec![topic]), age);
                match age {
                    Some(age) => drop(model.insert(topic, age)),
                    None => drop(model.remove(&topic)),
                }
                prop_assert_eq!(ages.shortest(), model.values().min().copied());
                prop_assert_eq!(ages.counts.values().sum::<usize>(), model.len());
                prop_assert!(ages.counts.values().all(|count| *count > 0));
            }
        }
    }
}
