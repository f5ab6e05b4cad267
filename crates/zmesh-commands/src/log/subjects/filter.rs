//! Patterns of subjects: `*` matches one word, and a final `>` one or more.
//!
//! Unlike the patterns of the mesh, these work on any bytes, because keys do. Pure.

use bytes::{Bytes, BytesMut};

use crate::codec::{Encoding, List, Malformed, Value, Wire};

/// The most patterns of a filter. Each record is compared with them all, a whole batch in one turn.
pub const PATTERNS_MAX: usize = zmesh_base::limit::FILTER_PATTERNS;
/// The most pairs of patterns that are compared in one turn. Two filters never need more.
const COMPARISONS_MAX: usize = 2 * PATTERNS_MAX * PATTERNS_MAX;

/// Some patterns of subjects. Without any, it matches all subjects.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct SubjectFilter(Vec<Bytes>);

impl SubjectFilter {
    /// Creates a filter that matches what any of the patterns matches.
    pub fn new(patterns: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        Self(patterns.into_iter().map(|it| Bytes::copy_from_slice(it.as_ref())).collect())
    }

    /// The patterns.
    pub fn patterns(&self) -> &[Bytes] {
        &self.0
    }

    /// Whether a subject passes the filter.
    pub fn matches(&self, subject: &[u8]) -> bool {
        self.0.is_empty() || self.0.iter().any(|pattern| matches(pattern, subject))
    }

    /// Whether each pattern of `other` matches only subjects that one of these patterns matches.
    pub fn covers(&self, other: &Self) -> bool {
        let is_open = |pattern: &[u8]| words(pattern).any(|word| word == b">");
        let is_covered = |narrow: &[u8]| {
            self.0.iter().any(|wide| matches(wide, narrow) && (is_open(wide) || !is_open(narrow)))
        };
        self.0.is_empty()
            || is_covered(b">")
            || !other.0.is_empty() && other.0.iter().all(|it| is_covered(it))
    }

    /// Whether some subject passes both filters.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.0.is_empty() || other.0.is_empty() || any_overlap(&self.0, &other.0)
    }
}

impl Wire for SubjectFilter {
    type Error = Malformed;

    fn size(&self) -> usize {
        List::<Value>::size(&self.0)
    }

    fn write(&self, out: &mut BytesMut) {
        List::<Value>::write(&self.0, out);
    }

    /// Copies the patterns, which would otherwise keep a whole frame in memory.
    fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        let patterns: Vec<Bytes> = List::<Value>::read(input)?;
        (patterns.len() <= PATTERNS_MAX).then(|| Self::new(patterns)).ok_or(Malformed)
    }
}

/// Whether a pattern matches a subject.
pub fn matches(pattern: &[u8], subject: &[u8]) -> bool {
    let mut rest = words(subject);
    for wanted in words(pattern) {
        match rest.next() {
            Some(_) if wanted == b">" => return true,
            Some(word) if wanted == b"*" || wanted == word => {}
            Some(_) | None => return false,
        }
    }
    rest.next().is_none()
}

/// Whether some subject matches both patterns.
pub fn overlap(one: &[u8], other: &[u8]) -> bool {
    let mut one = words(one);
    let mut other = words(other);
    loop {
        match (one.next(), other.next()) {
            (None, None) | (Some(b">"), Some(_)) | (Some(_), Some(b">")) => return true,
            (Some(one), Some(other)) if one == other || one == b"*" || other == b"*" => {}
            _ => return false,
        }
    }
}

/// Whether some subject matches a pattern of each list. Lists that need millions of comparisons, for
/// their many early wildcards, are taken to overlap.
pub fn any_overlap(some: &[Bytes], others: &[Bytes]) -> bool {
    let mut budget = 0..COMPARISONS_MAX;
    // Of two patterns that overlap, one starts with the literal prefix of the other.
    [[some, others], [others, some]].into_iter().any(|[some, others]| {
        let mut sorted = Vec::from_iter(others.iter().map(|it| &it[..]));
        sorted.sort_unstable();
        some.iter().any(|one| {
            let prefix = literal_prefix(one);
            let later = sorted[sorted.partition_point(|it| *it < prefix)..].iter();
            let mut near = later.take_while(|it| it.starts_with(prefix));
            near.any(|other| budget.next().is_none() || overlap(one, other))
        })
    })
}

/// The bytes of a pattern before its first wildcard.
pub fn literal_prefix(pattern: &[u8]) -> &[u8] {
    let literal = words(pattern).take_while(|word| !matches!(*word, b"*" | b">"));
    &pattern[..literal.map(|word| word.len() + 1).sum::<usize>().min(pattern.len())]
}

fn words(subject: &[u8]) -> impl Iterator<Item = &[u8]> {
    subject.split(|byte| *byte == b'.')
}
