//! The pattern index: finds the subscriptions, or the servers, that match a subject.
//!
//! The patterns are those of [handlers](zmesh_protocol::pattern). Exact subjects are found by one
//! lookup. Patterns with wildcards are sorted, so a search follows the words of a subject as in a
//! trie, and prunes every prefix that no pattern starts with.
//!
//! Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::ptr;

use zmesh_protocol::pattern::Pattern;

/// The start of the subjects that only an exact pattern matches: the mailboxes of bridges.
pub const MAILBOX_PREFIX: &str = "%port.";
/// Trying each of this many wildcard patterns is faster than a search.
const TRIED_MAX: usize = 16;

/// Subscriptions by pattern; `K` identifies a subscription.
#[derive(Debug)]
pub struct Index<K> {
    exact: BTreeMap<Box<str>, BTreeSet<K>>,
    wildcards: BTreeMap<Box<str>, BTreeSet<K>>,
    /// The same patterns, parsed.
    parsed: BTreeMap<Box<str>, Pattern>,
}

impl<K> Default for Index<K> {
    fn default() -> Self {
        Self { exact: BTreeMap::new(), wildcards: BTreeMap::new(), parsed: BTreeMap::new() }
    }
}

impl<K: Ord> Index<K> {
    /// Adds `key` under a pattern.
    pub fn insert(&mut self, pattern: Pattern, key: K) {
        let patterns = if pattern.is_exact() { &mut self.exact } else { &mut self.wildcards };
        patterns.entry(pattern.as_str().into()).or_default().insert(key);
        if !pattern.is_exact() {
            self.parsed.insert(pattern.as_str().into(), pattern);
        }
    }

    /// Removes `key` from the pattern with this text.
    pub fn remove(&mut self, pattern: &str, key: &K) {
        for patterns in [&mut self.exact, &mut self.wildcards] {
            if patterns.get_mut(pattern).is_some_and(|keys| keys.remove(key) && keys.is_empty()) {
                patterns.remove(pattern);
                self.parsed.remove(pattern);
            }
        }
    }

    /// Every subscription whose pattern matches, each once.
    pub fn matching(&self, subject: &str) -> impl Iterator<Item = &K> {
        self.by_pattern(subject).flatten()
    }

    /// Every subscription with exactly this pattern.
    pub fn with_pattern(&self, pattern: &str) -> impl Iterator<Item = &K> {
        self.exact.get(pattern).or_else(|| self.wildcards.get(pattern)).into_iter().flatten()
    }

    /// Sets `signature` to a value that is equal for the subjects that match the same patterns,
    /// until the index changes.
    pub fn signature(&self, subject: &str, signature: &mut Vec<usize>) {
        let address = |keys: &BTreeSet<K>| ptr::from_ref(keys).addr();
        signature.clear();
        if self.wildcards.len() > TRIED_MAX || subject.starts_with(MAILBOX_PREFIX) {
            return signature.extend(self.by_pattern(subject).map(address));
        }
        signature.extend(self.exact.get(subject).map(address));
        let matching = self.parsed.values().filter(|pattern| pattern.matches(subject));
        signature.extend(matching.map(|pattern| ptr::from_ref(pattern).addr()));
    }

    /// The keys of each matching pattern, the most specific pattern first.
    #[inline]
    pub(crate) fn by_pattern(&self, subject: &str) -> impl Iterator<Item = &BTreeSet<K>> {
        let mut found = Vec::new();
        if !self.wildcards.is_empty() && !subject.starts_with(MAILBOX_PREFIX) {
            self.search(&mut String::new(), subject, &mut found);
        }
        self.exact.get(subject).into_iter().chain(found.into_iter().rev())
    }

    /// Finds the wildcard patterns that start with `start` and whose remainder matches `words`.
    fn search<'a>(&'a self, start: &mut String, words: &str, found: &mut Vec<&'a BTreeSet<K>>) {
        let mut after =
            self.wildcards.range::<str, _>((Bound::Included(&**start), Bound::Unbounded));
        if !after.next().is_some_and(|(pattern, _)| pattern.starts_with(&**start)) {
            return;
        }
        let length = start.len();
        let (word, rest) = words.split_once('.').unwrap_or((words, ""));
        for next in [">", "*", word] {
            start.push_str(next);
            if next == ">" || rest.is_empty() {
                found.extend(self.wildcards.get(&**start));
            } else {
                start.push('.');
                self.search(start, rest, found);
            }
            start.truncate(length);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn search_finds_what_trying_each_pattern_finds(
            patterns in proptest::collection::vec(r"((a|a!|b|\*)\.){0,3}(a|ab|\*|>)", 0..40),
            subject in r"((a|a!|b)\.){0,3}(a|ab)",
        ) {
            let mut index = Index::default();
            let mut expected = Vec::new();
            for (key, pattern) in patterns.iter().map(|text| Pattern::new(text).unwrap()).enumerate() {
                expected.extend(pattern.matches(&subject).then_some(key));
                index.insert(pattern, key);
            }
            let mut found: Vec<usize> = index.matching(&subject).copied().collect();
            found.sort_unstable();
            assert_eq!(found, expected);
        }
    }

    /// Wildcards work as for handlers, and removal leaves no entries behind.
    #[test]
    fn subjects_find_every_pattern_that_matches() {
        let mut index = Index::default();
        let patterns = ["orders.eu.created", "orders.*.created", "orders.>", "orders.*", ">"];
        for (key, pattern) in patterns.iter().enumerate() {
            index.insert(Pattern::new(pattern).unwrap(), key);
            index.insert(Pattern::new(pattern).unwrap(), key + 10);
        }
        let matching = |index: &Index<usize>, subject: &str| {
            let mut keys: Vec<usize> = index.matching(subject).copied().collect();
            keys.sort_unstable();
            keys
        };
        assert_eq!(matching(&index, "orders.eu.created"), [0, 1, 2, 4, 10, 11, 12, 14]);
        assert_eq!(matching(&index, "orders.eu"), [2, 3, 4, 12, 13, 14]);
        assert_eq!(matching(&index, "orders"), [4, 14]);
        for (key, pattern) in patterns.iter().enumerate() {
            index.remove(pattern, &key);
            index.remove(pattern, &(key + 10));
        }
        assert!(index.exact.is_empty() && index.wildcards.is_empty());
    }
}
