//! Sets of subjects, as a tree of words, so that a check does not visit every rule.
//!
//! As for handlers, a wildcard in the first word does not match a system subject.
//!
//! Pure.

/// The subjects that match any of several patterns.
#[derive(Debug, Default)]
pub(super) struct Subjects {
    /// Sorted by hash: every message is checked, and numbers compare much faster than words.
    literals: Vec<Literal>,
    /// What follows a `*`.
    any: Option<Box<Self>>,
    /// Whether a pattern ends here.
    is_end: bool,
    /// Whether a pattern continues with `>`.
    has_rest: bool,
}

/// A word without wildcards, and what follows it.
#[derive(Debug)]
struct Literal {
    hash: u64,
    word: Box<[u8]>,
    next: Subjects,
}

impl Subjects {
    /// The position of a word in `literals`, or where to insert it.
    fn find(&self, word: &[u8]) -> Result<usize, usize> {
        let hash = hash(word);
        let first = self.literals.partition_point(|it| it.hash < hash);
        let mut candidates = self.literals[first..].iter().take_while(|it| it.hash == hash);
        candidates.position(|it| *it.word == *word).map(|at| first + at).ok_or(first)
    }

    fn after(&self, word: &[u8]) -> Option<&Self> {
        self.find(word).ok().map(|at| &self.literals[at].next)
    }

    fn after_or_insert(&mut self, word: &[u8]) -> &mut Self {
        let at = self.find(word).unwrap_or_else(|at| {
            let literal = Literal { hash: hash(word), word: word.into(), next: Self::default() };
            self.literals.insert(at, literal);
            at
        });
        &mut self.literals[at].next
    }

    pub(super) fn insert(&mut self, pattern: &str) {
        let mut tree = self;
        for word in pattern.split('.') {
            tree = match word {
                ">" => {
                    tree.has_rest = true;
                    return;
                }
                "*" => &mut **tree.any.get_or_insert_default(),
                _ => tree.after_or_insert(word.as_bytes()),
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
        self.after(word).is_some_and(follow) || !is_system && by_wildcard()
    }

    fn overlaps_from(&self, words: Option<&[u8]>, is_first: bool) -> bool {
        let Some((word, rest)) = words.map(split) else { return self.is_end };
        let is_system = |word: &[u8]| is_first && word.starts_with(b"_");
        let follow = |tree: &Self| word == b">" || tree.overlaps_from(rest, false);
        let by_literal = match word {
            b"*" | b">" => self.literals.iter().any(|it| !is_system(&it.word) && follow(&it.next)),
            _ => self.after(word).is_some_and(follow),
        };
        by_literal || !is_system(word) && (self.has_rest || self.any.as_deref().is_some_and(follow))
    }
}

/// Only administrators write rules, so this need not resist collisions.
fn hash(word: &[u8]) -> u64 {
    word.iter().fold(0, |hash: u64, byte| hash.wrapping_mul(33).wrapping_add(u64::from(*byte)))
}

/// The first word, and those that follow it.
fn split(words: &[u8]) -> (&[u8], Option<&[u8]>) {
    match words.iter().position(|byte| *byte == b'.') {
        Some(dot) => (&words[..dot], Some(&words[dot + 1..])),
        None => (words, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_with_the_same_hash_stay_apart() {
        assert!(["bA", "c "].iter().all(|word| hash(word.as_bytes()) == hash(b"ab")));
        let mut subjects = Subjects::default();
        ["ab.x", "bA.y", "ab.z"].into_iter().for_each(|pattern| subjects.insert(pattern));
        let covered = ["ab.x", "ab.z", "bA.y", "ab.y", "bA.x", "c .x"];
        let covered = covered.map(|subject| subjects.covers(subject.as_bytes()));
        assert_eq!(covered, [true, true, true, false, false, false]);
    }
}
