//! The part of a dump that is restored, and the names that it gets.
//!
//! Pure.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::outbox::OutboxPart;
use super::piece::Piece;
use crate::log::subjects::SubjectFilter;
use crate::log::subjects::details::IndexDetail;

/// The topics of JetStream's buckets begin with one of these, and their subjects with the other.
const BUCKETS: [(&str, &str); 2] = [("KV_", "$KV."), ("OBJ_", "$O.")];

/// Whether a topic is one of JetStream's buckets.
pub(super) fn is_bucket(topic: &str) -> bool {
    BUCKETS.iter().any(|(prefix, _)| topic.starts_with(prefix))
}

/// Some topics and keys of a dump, for `Import::select`.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct DumpSelection {
    /// Each name in the dump, with the name in the cluster.
    pub(super) topics: BTreeMap<String, String>,
    prefixes: Vec<(Bytes, Bytes)>,
}

impl DumpSelection {
    /// Adds a topic or a stream, which is restored under `new_name`, with its scheduled records,
    /// consumer groups, cursors and queue options.
    ///
    /// The original may still exist. So a stream with another name captures no subjects and has no
    /// push consumers, and a bucket gets the subjects of its new name and no consumers.
    #[must_use]
    pub fn topic(mut self, name: impl Into<String>, new_name: impl Into<String>) -> Self {
        self.topics.insert(name.into(), new_name.into());
        self
    }

    /// Adds the keys with a prefix, which is replaced by `new_prefix`.
    #[must_use]
    pub fn prefix(mut self, prefix: impl Into<Bytes>, new_prefix: impl Into<Bytes>) -> Self {
        self.prefixes.push((prefix.into(), new_prefix.into()));
        self
    }

    /// Distinguishes selections, whatever the order of their parts.
    pub(super) fn checksum(&self) -> u32 {
        let topics = self.topics.iter().map(|(old, new)| format!("topic {old} {new} "));
        let prefixes = self
            .prefixes
            .iter()
            .map(|(old, new)| format!("prefix '{}' '{}'", old.escape_ascii(), new.escape_ascii()));
        let parts = BTreeSet::from_iter(topics.chain(prefixes));
        parts.iter().fold(1, |checksum, part| crc32c::crc32c_append(checksum, part.as_bytes()))
    }

    /// The name in the cluster of a key that is selected.
    pub(super) fn key(&self, key: &[u8]) -> Option<Bytes> {
        self.prefixes
            .iter()
            .find_map(|(old, new)| Some([new, key.strip_prefix(&old[..])?].concat().into()))
    }

    /// Renames a piece of the topic that is called `name` in the dump. `None` if it is not selected.
    pub(super) fn of_topic(&self, name: &str, mut piece: Piece) -> Option<Piece> {
        let new_name = self.topics.get(name)?;
        let bucket = BUCKETS.iter().find_map(|(topic, subject)| {
            let prefix = |name: &str| Some(format!("{subject}{}.", name.strip_prefix(topic)?));
            prefix(name).zip(prefix(new_name))
        });
        let rename = |subject: &mut Bytes| {
            if let Some((old, new)) = &bucket
                && let Some(rest) = subject.strip_prefix(old.as_bytes())
            {
                *subject = [new.as_bytes(), rest].concat().into();
            }
        };
        let is_renamed = name != new_name;
        match &mut piece {
            Piece::Detail(IndexDetail::Expired(subjects)) => subjects.iter_mut().for_each(rename),
            Piece::Detail(IndexDetail::Purge { filter, .. }) => {
                let mut patterns = filter.patterns().to_vec();
                patterns.iter_mut().for_each(rename);
                *filter = SubjectFilter::new(patterns);
            }
            Piece::Indexed(stored) => stored.record.key.iter_mut().for_each(rename),
            Piece::Outbox(OutboxPart::Group(group))
                if is_renamed
                    && group
                        .terms
                        .as_ref()
                        .is_some_and(|it| bucket.is_some() || !it.pushes_to.is_empty()) =>
            {
                return None;
            }
            Piece::Outbox(part) => part.set_topic(new_name),
            Piece::Topic { name, index, .. } => {
                name.clone_from(new_name);
                for options in index.iter_mut().map(|it| &mut it.options) {
                    options.captures.retain(|_| !is_renamed || bucket.is_some());
                    options.captures.iter_mut().for_each(rename);
                }
            }
            Piece::Collection { .. }
            | Piece::Detail(_)
            | Piece::Element(_)
            | Piece::Expiry { .. }
            | Piece::Record(_)
            | Piece::Scheduled(_)
            | Piece::String { .. } => {}
        }
        Some(piece)
    }
}
