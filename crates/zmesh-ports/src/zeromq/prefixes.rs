//! The subscriptions of a SUB socket, which are byte prefixes, and the patterns that cover them.
//!
//! The mesh delivers a message once for each pattern that matches; ZeroMQ delivers it once. The
//! copy that counts is that of the oldest matching prefix, which a new prefix cannot change.
//!
//! Pure.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::publication::subject_start;

/// The longest prefix, which may continue into the text after a subject.
pub(super) const PREFIX_BYTES_MAX: usize = 512;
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
/// start with if the pattern does not say so. Returns `None` if the prefix is too long.
pub(super) fn pattern(prefix: &[u8]) -> Option<(String, String)> {
    let start = (prefix.len() <= PREFIX_BYTES_MAX).then(|| subject_start(prefix))?;
    let complete = start.rfind('.').map_or(0, |dot| dot + 1);
    Some((
        format!("{}>", &start[..complete]),
        if complete < start.len() { start } else { String::new() },
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use zmesh_protocol::pattern::Pattern;

    use super::*;

    proptest! {
        #[test]
        fn a_message_is_delivered_once_exactly_if_it_has_a_prefix(
            changes in prop::collection::vec(("[a._ é]{0,3}", prop::bool::weighted(0.7)), 0..30),
            topic in "[a._ é]{0,6}",
        ) {
            let mut prefixes = SocketPrefixes::new();
            let mut model = BTreeSet::new();
            let mut mesh = BTreeMap::new();
            for (number, (prefix, subscribes)) in changes.into_iter().enumerate() {
                if !subscribes {
                    prefixes.remove(prefix.as_bytes()).and_then(|id| mesh.remove(&id));
                    model.remove(&prefix);
                    continue;
                }
                let is_new = !prefixes.contains(prefix.as_bytes());
                if let Some((pattern, start)) = pattern(prefix.as_bytes()).filter(|_| is_new) {
                    mesh.insert(number, (Pattern::new(&pattern).unwrap(), start));
                    prefixes.insert(prefix.as_bytes(), number);
                }
                model.insert(prefix);
            }
            let subject = crate::zeromq::publication::subject_of(topic.as_bytes());
            let copies = mesh.iter().filter(|(_, it)| it.0.matches(&subject) && subject.starts_with(&it.1));
            let delivered = copies.filter(|(id, _)| prefixes.wants(topic.as_bytes(), **id));
            let is_wanted = model.iter().any(|prefix| topic.starts_with(prefix));
            prop_assert_eq!(delivered.count(), usize::from(is_wanted));
            prop_assert_eq!(mesh.len(), prefixes.prefixes.len());
        }
    }
}
