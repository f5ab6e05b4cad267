//! Sets of subjects, as a tree of words, so that a check does not visit every rule.
//!
//! As for handlers, a wildcard in the first word does not match a system subject.
//!
//! Pure.

use std::collections::BTreeMap;

/// The subjects that match any of several patterns.
#[derive(Debug, Default)]
pub(super) struct Subjects {
    literals: BTreeMap<Box<[u8]>, Self>,
    /// What follows a `*`.
    any: Option<Box<Self>>,
    /// Whether a pattern ends here.
    is_end: bool,
    /// Whether a pattern continues with `>`.
    has_rest: bool,
}

impl Subjects {
    pub(super) fn insert(&mut self, pattern: &str) {
        let mut tree = self;
        for word in pattern.split('.') {
            tree = match word {
                ">" => {
                    tree.has_rest = true;
                    return;
                }
                "*" => &mut **tree.any.get_or_insert_default(),
                _ => tree.literals.entry(word.as_bytes().into()).or_default(),
            };
        }
        tree.is_end = true;
    }

    /// Whether one of the patterns matches every subject that `pattern` matches.
    pub(super) fn covers(&self, pattern: &[u8]) -> bool {
        // The mailboxes of ports carry the messages of all their clients.
        let is_system = pattern.starts_with(b"_") || pattern.starts_with(b"%port.");
        self.covers_from(Some(pattern), is_system)
    }

    /// Whether some subject in the set matches `pattern`.
    pub(super) fn overlaps(&self, pattern: &[u8]) -> bool {
        self.overlaps_from(Some(pattern), true)
    }

    fn covers_from(&self, words: Option<&[u8]>, is_system: bool) -> bool {
        let Some((word, rest)) = words.map(split) else { return self.is_end };
        let follow = |tree: &Self| tree.covers_from(rest, false);
        let by_wildcard =
            || self.has_rest || word != b">" && self.any.as_deref().is_some_and(follow);
        self.literals.get(word).is_some_and(follow) || !is_system && by_wildcard()
    }

    fn overlaps_from(&self, words: Option<&[u8]>, is_first: bool) -> bool {
        let Some((word, rest)) = words.map(split) else { return self.is_end };
        let is_system = |word: &[u8]| is_first && word.starts_with(b"_");
        let follow = |tree: &Self| word == b">" || tree.overlaps_from(rest, false);
        let by_literal = match word {
            b"*" | b">" => self.literals.iter().any(|(it, tree)| !is_system(it) && follow(tree)),
            _ => self.literals.get(word).is_some_and(follow),
        };
        by_literal || !is_system(word) && (self.has_rest || self.any.as_deref().is_some_and(follow))
    }
}

/// The first word, and those that follow it.
fn split(words: &[u8]) -> (&[u8], Option<&[u8]>) {
    match words.iter().position(|byte| *byte == b'.') {
        Some(dot) => (&words[..dot], Some(&words[dot + 1..])),
        None => (words, None),
    }
}
