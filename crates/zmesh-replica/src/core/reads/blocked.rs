//! The blocking queries that wait for their condition.
//!
//! Pure. Invariant: each watch is in all three indexes, so that neither a write nor a deadline
//! looks at the watches that it does not concern.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;

use super::super::operation::OpenOperation;
use crate::machine::{Watch, Watchable};
use crate::time::Time;

/// The waiting queries. Watches are numbered in the order of their arrival.
pub(super) struct Blocked<T> {
    /// The queries that are no watches.
    others: Vec<OpenOperation<T>>,
    watches: BTreeMap<u64, (Watch, OpenOperation<T>)>,
    by_prefix: BTreeMap<Bytes, BTreeSet<u64>>,
    by_start: BTreeSet<(u64, u64)>,
    by_deadline: BTreeSet<(Time, u64)>,
    last_number: u64,
}

impl<T> Blocked<T> {
    pub(super) const fn new() -> Self {
        Self {
            others: Vec::new(),
            watches: BTreeMap::new(),
            by_prefix: BTreeMap::new(),
            by_start: BTreeSet::new(),
            by_deadline: BTreeSet::new(),
            last_number: 0,
        }
    }

    pub(super) fn push(&mut self, query: OpenOperation<T>, machine: Option<&dyn Watchable>) {
        let Some(watch) = machine.and_then(|it| it.watch_of(&query.bytes)) else {
            return self.others.push(query);
        };
        self.last_number += 1;
        let number = self.last_number;
        // The prefix is a slice of a frame, which must not outlive its own query.
        let prefix = Bytes::copy_from_slice(&watch.prefix);
        self.by_prefix.entry(prefix).or_default().insert(number);
        self.by_start.insert((watch.from, number));
        self.by_deadline.insert((query.deadline, number));
        self.watches.insert(number, (watch, query));
    }

    /// Queries among which is the one with the earliest deadline.
    pub(super) fn earliest(&self) -> impl Iterator<Item = &OpenOperation<T>> {
        let watch = self.by_deadline.first().map(|(_, number)| &self.watches[number].1);
        self.others.iter().chain(watch)
    }

    pub(super) fn take_all(&mut self) -> Vec<OpenOperation<T>> {
        let Self { mut others, watches, .. } = std::mem::replace(self, Self::new());
        others.extend(watches.into_values().map(|(_, query)| query));
        others
    }

    pub(super) fn take_expired(&mut self, now: Time) -> Vec<OpenOperation<T>> {
        let mut expired = Vec::from_iter(self.others.extract_if(.., |it| it.deadline <= now));
        while let Some(&(_, number)) = self.by_deadline.first().filter(|(due, _)| *due <= now) {
            expired.push(self.remove(number));
        }
        expired
    }

    /// Takes those of the queries that are no watches which `may_answer` selects.
    pub(super) fn take_others(
        &mut self,
        may_answer: impl Fn(&Bytes) -> bool,
    ) -> Vec<OpenOperation<T>> {
        self.others.extract_if(.., |it| may_answer(&it.bytes)).collect()
    }

    /// Takes the watches that may have a response because of the changes after the revision `since`.
    pub(super) fn take_watches(
        &mut self,
        machine: &dyn Watchable,
        since: u64,
    ) -> Vec<OpenOperation<T>> {
        let mut due = Vec::new();
        if self.watches.is_empty() {
            return due;
        }
        let bound = machine.outdated_before();
        while let Some(&(_, number)) = self.by_start.first().filter(|(from, _)| *from < bound) {
            due.push(self.remove(number));
        }
        if !self.watches.is_empty() {
            machine.changed_keys(since, &mut |key| {
                while let Some(numbers) = self.take_longest_prefix(key) {
                    due.extend(numbers.into_iter().map(|number| self.remove(number)));
                }
            });
        }
        due
    }

    /// Takes the numbers of the watches whose prefix is the longest that `key` starts with.
    fn take_longest_prefix(&mut self, mut key: &[u8]) -> Option<BTreeSet<u64>> {
        loop {
            let up_to_key = (Bound::Unbounded, Bound::Included(key));
            let (nearest, _) = self.by_prefix.range::<[u8], _>(up_to_key).next_back()?;
            // Every prefix of the key sorts before the nearest entry, so it is a prefix of both.
            let common = nearest.iter().zip(key).take_while(|(left, right)| left == right).count();
            key = &key[..common];
            if common == nearest.len() {
                return self.by_prefix.remove(key);
            }
        }
    }

    fn remove(&mut self, number: u64) -> OpenOperation<T> {
        let (watch, query) = self.watches.remove(&number).expect("the indexes name only watches");
        if let Some(numbers) = self.by_prefix.get_mut(&watch.prefix) {
            numbers.remove(&number);
            if numbers.is_empty() {
                self.by_prefix.remove(&watch.prefix);
            }
        }
        self.by_start.remove(&(watch.from, number));
        self.by_deadline.remove(&(query.deadline, number));
        query
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    /// A query is the revision that it starts at, and its prefix.
    struct Changes {
        keys: Vec<Vec<u8>>,
        outdated_before: u64,
    }

    impl Watchable for Changes {
        fn watch_of(&self, query: &Bytes) -> Option<Watch> {
            Some(Watch { prefix: query.slice(1..), from: query[0].into() })
        }

        fn last_revision(&self) -> u64 {
            0
        }

        fn changed_keys(&self, _: u64, see: &mut dyn FnMut(&[u8])) {
            self.keys.iter().for_each(|key| see(key));
        }

        fn outdated_before(&self) -> u64 {
            self.outdated_before
        }

        fn poll_watch(&self, _: &Bytes, _: u64, _: Option<u64>) -> Option<Bytes> {
            None
        }
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(0_u8..3, 0..5)
    }

    fn tickets(queries: Vec<OpenOperation<usize>>) -> BTreeSet<usize> {
        queries.into_iter().filter_map(|query| query.ticket).collect()
    }

    proptest! {
        #[test]
        fn indexes_select_what_a_scan_selects(
            watches in prop::collection::vec((0_u8..20, key(), 0_u64..20), 0..40),
            keys in prop::collection::vec(key(), 0..3),
            outdated_before in 0_u64..5,
            now in 0_u64..20,
        ) {
            let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
            let machine = Changes { keys, outdated_before };
            let mut blocked = Blocked::new();
            let [mut due, mut expired, mut left] = [(); 3].map(|()| BTreeSet::new());
            for (ticket, (from, prefix, deadline)) in watches.iter().enumerate() {
                let query = [&[*from], &prefix[..]].concat().into();
                blocked.push(OpenOperation::new(query, at(*deadline), ticket), Some(&machine));
                let has_changed = machine.keys.iter().any(|key| key.starts_with(prefix));
                if has_changed || u64::from(*from) < outdated_before {
                    due.insert(ticket);
                } else if *deadline <= now {
                    expired.insert(ticket);
                } else {
                    left.insert(ticket);
                }
            }
            prop_assert_eq!(tickets(blocked.take_watches(&machine, 0)), due);
            prop_assert_eq!(tickets(blocked.take_expired(at(now))), expired);
            let earliest = left.iter().map(|ticket| at(watches[*ticket].2)).min();
            prop_assert_eq!(blocked.earliest().map(|it| it.deadline).min(), earliest);
            prop_assert_eq!(blocked.by_prefix.values().flatten().count(), left.len());
            prop_assert_eq!(tickets(blocked.take_all()), left);
        }
    }
}
