//! The subscriptions of a SUB socket, which are byte prefixes, and the patterns that cover them.
//!
//! The mesh delivers a message once for each pattern that matches; ZeroMQ delivers it once. The
//! copy that counts is that of the oldest matching prefix, which a new prefix cannot change.
//!
//! Pure. Invariant: a pattern is listed exactly while a prefix uses it.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::protocol::envelope::Subject;

/// The memory of a subscription, which has at most the length of a subject.
const SUBSCRIPTION_BYTES: usize = 2 << 10;

/// The prefixes of one socket. `Id` identifies a pattern in the mesh.
#[derive(Debug)]
pub(super) struct SocketPrefixes<Id> {
    /// The sequence number and the pattern of each prefix.
    prefixes: BTreeMap<Bytes, (u64, Id)>,
    /// The id of each pattern, and the number of its prefixes.
    patterns: BTreeMap<String, (Id, usize)>,
    added: u64,
}

impl<Id: Copy + Eq> SocketPrefixes<Id> {
    pub(super) fn new() -> Self {
        Self { prefixes: BTreeMap::new(), patterns: BTreeMap::new(), added: 0 }
    }

    /// Adds a prefix with its [`pattern`]. Adding it again changes nothing.
    pub(super) fn insert(&mut self, prefix: &[u8], pattern: String, id: Id) {
        if !self.prefixes.contains_key(prefix) {
            self.added += 1;
            self.prefixes.insert(Bytes::copy_from_slice(prefix), (self.added, id));
            self.patterns.entry(pattern).or_insert((id, 0)).1 += 1;
        }
    }

    /// Removes a prefix. Returns the id of its pattern if no other prefix uses that.
    pub(super) fn remove(&mut self, prefix: &[u8]) -> Option<Id> {
        self.prefixes.remove(prefix)?;
        let pattern = pattern(prefix)?;
        let (_, users) = self.patterns.get_mut(&pattern)?;
        *users -= 1;
        if *users > 0 { None } else { self.patterns.remove(&pattern).map(|(id, _)| id) }
    }

    /// Returns the id of a pattern that is in use.
    pub(super) fn id(&self, pattern: &str) -> Option<Id> {
        self.patterns.get(pattern).map(|(id, _)| *id)
    }

    /// Returns whether the socket gets the copy of a message that has arrived for the pattern `id`.
    pub(super) fn wants(&self, subject: &[u8], id: Id) -> bool {
        let matching = (0..=subject.len()).filter_map(|end| self.prefixes.get(&subject[..end]));
        matching.min_by_key(|(added, _)| *added).is_some_and(|(_, oldest)| *oldest == id)
    }

    /// Returns the memory of the subscriptions, with `more` of them.
    pub(super) fn memory(&self, more: usize) -> usize {
        (self.prefixes.len() + more) * SUBSCRIPTION_BYTES
    }
}

/// Returns the narrowest pattern that covers the subjects with this prefix, or `None` if no
/// published subject can have it.
pub(super) fn pattern(prefix: &[u8]) -> Option<String> {
    let words = prefix.strip_suffix(b".").unwrap_or(prefix);
    if !prefix.is_empty() && (Subject::check(words).is_err() || prefix.starts_with(b"_")) {
        return None;
    }
    let complete = prefix.iter().rposition(|byte| *byte == b'.').map_or(0, |dot| dot + 1);
    Some(format!("{}>", std::str::from_utf8(&prefix[..complete]).ok()?))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::protocol::handlers::Pattern;

    proptest! {
        #[test]
        fn a_subject_is_delivered_once_exactly_if_it_has_a_prefix(
            changes in prop::collection::vec(("[ab.*]{0,4}", prop::bool::weighted(0.7)), 0..30),
            subject in "[ab]{1,2}(\\.[ab]{1,2}){0,2}",
        ) {
            let (mut prefixes, mut model) = (SocketPrefixes::new(), BTreeSet::new());
            let mut mesh = BTreeMap::new();
            for (number, (prefix, subscribes)) in changes.into_iter().enumerate() {
                if !subscribes {
                    prefixes.remove(prefix.as_bytes()).and_then(|id| mesh.remove(&id));
                    model.remove(&prefix);
                    continue;
                }
                if let Some(pattern) = pattern(prefix.as_bytes()) {
                    let id = prefixes.id(&pattern).unwrap_or(number);
                    mesh.insert(id, Pattern::new(&pattern).unwrap());
                    prefixes.insert(prefix.as_bytes(), pattern, id);
                }
                model.insert(prefix);
            }
            let copies = mesh.iter().filter(|(_, pattern)| pattern.matches(&subject));
            let delivered = copies.filter(|(id, _)| prefixes.wants(subject.as_bytes(), **id));
            let is_wanted = model.iter().any(|prefix| subject.starts_with(prefix));
            prop_assert_eq!(delivered.count(), usize::from(is_wanted));
            prop_assert_eq!(mesh.len(), prefixes.patterns.len());
        }
    }
}
