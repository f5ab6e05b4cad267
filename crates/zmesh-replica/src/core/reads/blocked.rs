//! The blocking queries that wait for their condition.
//!
//! Pure. Invariant: each watch is in all three indexes, so that neither a write nor a deadline
//! looks at the watches that it does not concern. The other queries take turns to be checked, so
//! that a write does not wait for all of them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use bytes::Bytes;

use super::super::operation::OpenOperation;
use crate::machine::{Watch, Watchable};
use crate::time::Time;

/// How many of the older queries that are no watches one turn checks.
const CHECKS_PER_TURN: usize = 64;

/// The waiting queries. Watches are numbered in the order of their arrival.
pub(super) struct Blocked<T> {
    /// The queries that are no watches, in the order in which they are checked.
    others: VecDeque<OpenOperation<T>>,
    /// How many of the first of them may have missed a command.
    unchecked: usize,
    /// Those that have arrived since the last check. Active readers are among them.
    newest: Vec<OpenOperation<T>>,
    watches: BTreeMap<u64, (Watch, OpenOperation<T>)>,
    by_prefix: BTreeMap<Bytes, BTreeSet<u64>>,
    by_start: BTreeSet<(u64, u64)>,
    by_deadline: BTreeSet<(Time, u64)>,
    last_number: u64,
}

impl<T> Blocked<T> {
    pub(super) const fn new() -> Self {
        Self {
            others: VecDeque::new(),
            unchecked: 0,
            newest: Vec::new(),
            watches: BTreeMap::new(),
            by_prefix: BTreeMap::new(),
            by_start: BTreeSet::new(),
            by_deadline: BTreeSet::new(),
            last_number: 0,
        }
    }

    pub(super) fn push(&mut self, query: OpenOperation<T>, machine: Option<&dyn Watchable>) {
        let Some(watch) = machine.and_then(|it| it.watch_of(&query.bytes)) else {
            return self.newest.push(query);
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
        self.others.iter().chain(&self.newest).chain(watch)
    }

    pub(super) fn take_all(&mut self) -> Vec<OpenOperation<T>> {
        let Self { others, newest, watches, .. } = std::mem::replace(self, Self::new());
        others.into_iter().chain(newest).chain(watches.into_values().map(|(_, it)| it)).collect()
    }

    pub(super) fn take_expired(&mut self, now: Time) -> Vec<OpenOperation<T>> {
        let mut others = Vec::from(std::mem::take(&mut self.others));
        let mut expired = Vec::from_iter(others.extract_if(.., |it| it.deadline <= now));
        self.unchecked = self.unchecked.min(others.len());
        self.others = others.into();
        expired.extend(self.newest.extract_if(.., |it| it.deadline <= now));
        while let Some(&(_, number)) = self.by_deadline.first().filter(|(due, _)| *due <= now) {
            expired.push(self.remove(number));
        }
        expired
    }

    /// Checks the newest queries that are no watches, and some of the older ones. Takes those that
    /// `may_answer` selects. `has_applied` says whether commands were applied since the last call.
    pub(super) fn take_others(
        &mut self,
        has_applied: bool,
        may_answer: impl Fn(&Bytes) -> bool,
    ) -> Vec<OpenOperation<T>> {
        let mut newest = Vec::new();
        if has_applied {
            self.unchecked = self.others.len();
            newest = std::mem::take(&mut self.newest);
        }
        let count = self.unchecked.min(CHECKS_PER_TURN);
        self.unchecked -= count;
        let mut due = Vec::new();
        for query in Vec::from_iter(self.others.drain(..count).chain(newest)) {
            if may_answer(&query.bytes) { due.push(query) } else { self.others.push_back(query) }
        }
        due
    }

    /// Whether [`take_others`](Self::take_others) has queries left to check.
    pub(super) fn has_unchecked(&self) -> bool {
        self.unchecked > 0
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
    use std::cell::Cell;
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
        /// Each step adds queries, and makes those below a rising bound answerable.
        #[test]
        fn each_turn_checks_few_queries_and_none_is_missed(
            steps in prop::collection::vec((0_usize..200, 0_usize..3), 1..20),
        ) {
            let mut blocked = Blocked::new();
            let mut waiting = BTreeMap::new();
            let mut number = 0;
            for (bound, &(arrivals, turns)) in (1_u8..).zip(&steps) {
                for _ in 0..arrivals {
                    number += 1;
                    let ready_at = bound + u8::try_from(number % 7).unwrap();
                    blocked.push(OpenOperation::new(vec![ready_at].into(), Time::ZERO, number), None);
                    waiting.insert(number, ready_at);
                }
                let is_last = usize::from(bound) == steps.len();
                let mut turn = 0;
                while turn == 0 || blocked.has_unchecked() && (is_last || turn < turns) {
                    let checks = Cell::new(0);
                    let due = blocked.take_others(turn == 0, |query| {
                        checks.set(checks.get() + 1);
                        query[0] <= bound
                    });
                    prop_assert!(checks.get() <= arrivals + CHECKS_PER_TURN);
                    for ticket in tickets(due) {
                        prop_assert!(waiting.remove(&ticket).is_some_and(|it| it <= bound));
                    }
                    turn += 1;
                }
            }
            prop_assert!(waiting.values().all(|ready_at| usize::from(*ready_at) > steps.len()));
            prop_assert_eq!(tickets(blocked.take_all()), BTreeSet::from_iter(waiting.into_keys()));
        }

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
