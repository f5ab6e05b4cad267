//! Finds the values whose NATS pattern matches a subject, without allocating.
//!
//! Pure. Invariant: no level is empty, except the root.

use std::collections::BTreeMap;

/// Values by pattern. Each level stands for one word.
#[derive(Debug)]
pub(super) struct Trie<T> {
    /// Boxed, because a map allocates eleven places even for one word.
    literal: BTreeMap<Box<[u8]>, Box<Self>>,
    /// The level of `*`.
    any: Option<Box<Self>>,
    /// The values of the patterns that end at this level.
    exact: Vec<T>,
    /// The values of the patterns that continue with `>`.
    rest: Vec<T>,
}

impl<T> Default for Trie<T> {
    fn default() -> Self {
        Self { literal: BTreeMap::new(), any: None, exact: Vec::new(), rest: Vec::new() }
    }
}

impl<T: Copy + Eq> Trie<T> {
    /// Adds a value for a [valid](is_pattern) pattern.
    pub(super) fn insert(&mut self, pattern: &[u8], value: T) {
        let mut level = self;
        for word in words(pattern) {
            level = match word {
                b">" => return level.rest.push(value),
                b"*" => level.any.get_or_insert_default(),
                _ => level.literal.entry(word.into()).or_default(),
            };
        }
        level.exact.push(value);
    }

    pub(super) fn remove(&mut self, pattern: &[u8], value: T) {
        self.prune(words(pattern), value);
    }

    /// Appends the values of all patterns that match a [valid](is_subject) subject.
    pub(super) fn matching(&self, subject: &[u8], found: &mut Vec<T>) {
        self.search(words(subject), found);
    }

    fn search<'a>(&self, mut words: impl Clone + Iterator<Item = &'a [u8]>, found: &mut Vec<T>) {
        let Some(word) = words.next() else { return found.extend(&self.exact) };
        found.extend(&self.rest);
        for level in self.literal.get(word).into_iter().chain(&self.any) {
            level.search(words.clone(), found);
        }
    }

    /// Removes a value, and returns whether this level is then empty.
    fn prune<'a>(&mut self, mut words: impl Iterator<Item = &'a [u8]>, value: T) -> bool {
        match words.next() {
            None => self.exact.retain(|it| *it != value),
            Some(b">") => self.rest.retain(|it| *it != value),
            Some(b"*") => drop(self.any.take_if(|level| level.prune(words, value))),
            Some(word) => {
                if self.literal.get_mut(word).is_some_and(|level| level.prune(words, value)) {
                    self.literal.remove(word);
                }
            }
        }
        self.literal.is_empty() && self.any.is_none() && self.exact.len() + self.rest.len() == 0
    }
}

/// Whether a message may have this subject. Its wildcards are ordinary words.
pub(super) fn is_subject(subject: &[u8]) -> bool {
    words(subject).all(|word| !word.is_empty())
}

/// Whether a subscription may have this pattern.
pub(super) fn is_pattern(pattern: &[u8]) -> bool {
    is_subject(pattern) && words(pattern).rev().skip(1).all(|word| word != b">")
}

pub(super) fn is_wildcard(word: &[u8]) -> bool {
    matches!(word, b"*" | b">")
}

pub(super) fn words(subject: &[u8]) -> impl Clone + DoubleEndedIterator<Item = &[u8]> {
    subject.split(|byte| *byte == b'.')
}

#[cfg(test)]
mod tests {
    use zmesh_protocol::pattern::Pattern;

    use super::*;
    use crate::port::subject::{escape, escape_pattern};

    proptest::proptest! {
        #[test]
        fn a_subject_matches_the_same_patterns_as_in_the_mesh(
            patterns in proptest::collection::vec(r"((a|_é|b\*|\*)\.){0,3}(a|_é|\*|>)", 0..40),
            subject in r"((a|_é|b\*|\*|>)\.){0,3}(a|_é|\*|>)",
        ) {
            let mut trie = Trie::default();
            let mut expected = Vec::new();
            let mut found = Vec::new();
            for (value, pattern) in patterns.iter().map(String::as_bytes).enumerate() {
                assert!(is_pattern(pattern));
                let in_mesh = Pattern::new(&escape_pattern(pattern)).unwrap();
                expected.extend(in_mesh.matches(&escape(subject.as_bytes())).then_some(value));
                trie.insert(pattern, value);
            }
            trie.matching(subject.as_bytes(), &mut found);
            found.sort_unstable();
            assert_eq!(found, expected);
            patterns.iter().enumerate().for_each(|(value, it)| trie.remove(it.as_bytes(), value));
            assert!(trie.literal.is_empty() && trie.any.is_none() && trie.rest.is_empty());
        }
    }
}
