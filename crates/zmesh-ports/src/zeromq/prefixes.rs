//! The subscriptions of a SUB socket, which are byte prefixes, and the patterns that cover them.
//!
//! The mesh delivers a message once for each pattern that matches; ZeroMQ delivers it once. The
//! copy that counts is that of the oldest matching prefix, which a new prefix cannot change.
//!
//! Pure.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::protocol::envelope::Subject;

/// The longest prefix, which may continue into the text after a subject.
const PREFIX_BYTES_MAX: usize = 512;
/// The memory of a subscription.
const SUBSCRIPTION_BYTES: usize = 2 << 10;

/// The prefixes of one socket. `Id` identifies a pattern in the mesh.
#[derive(Debug)]
pub(super) struct SocketPrefixes<Id> {
    /// The sequence number and the pattern of each prefix.
    prefixes: BTreeMap<Bytes, (u64, Id)>,
    added: u64,
}

impl<Id: Copy + Eq> SocketPrefixes<Id> {
    pub(super) fn new() -> Self {
        Self { prefixes: BTreeMap::new(), added: 0 }
    }

    pub(super) fn contains(&self, prefix: &[u8]) -> bool {
        self.prefixes.contains_key(prefix)
    }

    /// Adds a new prefix, with the id of its [`pattern`].
    pub(super) fn insert(&mut self, prefix: &[u8], id: Id) {
        self.added += 1;
        self.prefixes.insert(Bytes::copy_from_slice(prefix), (self.added, id));
    }

    /// Removes a prefix, and returns the id of its pattern.
    pub(super) fn remove(&mut self, prefix: &[u8]) -> Option<Id> {
        self.prefixes.remove(prefix).map(|(_, id)| id)
    }

    /// Returns whether the socket gets the copy of a message that has arrived for the pattern `id`.
    pub(super) fn wants(&self, first_frame: &[u8], id: Id) -> bool {
        let ends = 0..=first_frame.len().min(PREFIX_BYTES_MAX);
        let matching = ends.filter_map(|end| self.prefixes.get(&first_frame[..end]));
        matching.min_by_key(|(added, _)| *added).is_some_and(|(_, oldest)| *oldest == id)
    }

    /// Returns the memory of the subscriptions, with `more` of them.
    pub(super) fn memory(&self, more: usize) -> usize {
        (self.prefixes.len() + more) * SUBSCRIPTION_BYTES
    }
}

/// Returns the narrowest pattern that covers the messages with this prefix, and what their subjects
/// start with if the pattern does not say so. Returns `None` if no message can have the prefix.
pub(super) fn pattern(prefix: &[u8]) -> Option<(String, &str)> {
    let start =
        prefix.split(|byte| *byte == b' ').next().filter(|_| prefix.len() <= PREFIX_BYTES_MAX)?;
    let words = start.strip_suffix(b".").unwrap_or(start);
    if !prefix.is_empty() && (Subject::check(words).is_err() || prefix.starts_with(b"_")) {
        return None;
    }
    let start = std::str::from_utf8(start).ok()?;
    let complete = start.rfind('.').map_or(0, |dot| dot + 1);
    Some((format!("{}>", &start[..complete]), if complete < start.len() { start } else { "" }))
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
                let is_new = !prefixes.contains(prefix.as_bytes());
                if let Some((pattern, start)) = pattern(prefix.as_bytes()).filter(|_| is_new) {
                    mesh.insert(number, (Pattern::new(&pattern).unwrap(), start.to_owned()));
                    prefixes.insert(prefix.as_bytes(), number);
                }
                model.insert(prefix);
            }
            let copies = mesh.iter().filter(|(_, it)| it.0.matches(&subject) && subject.starts_with(&it.1));
            let delivered = copies.filter(|(id, _)| prefixes.wants(subject.as_bytes(), **id));
            let is_wanted = model.iter().any(|prefix| subject.starts_with(prefix));
            prop_assert_eq!(delivered.count(), usize::from(is_wanted));
            prop_assert_eq!(mesh.len(), prefixes.prefixes.len());
        }
    }
}
