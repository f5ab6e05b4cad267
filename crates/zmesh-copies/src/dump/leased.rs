//! Shell: Finds the keys that live only as long as a lease, here or in the source of a mirror.
//!
//! A mirror's copy has no lease. Instead its note, `_mirror-revision/KEY`, ends in ` ttl=MS`. A note
//! is valid only while it has the same revision as its key.

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_store::rows::{REVISIONS, STEM_BYTES, TTL, note_name};

use crate::kv::whole::{Key, KeyContent, PinnedView};
use crate::kv::{Error, KeyRange};

/// The revisions of the notes that have a TTL, by name.
#[derive(Debug)]
pub(super) struct Leased(BTreeMap<Bytes, u64>);

impl Leased {
    /// Reads the notes of the keys in a range.
    pub(super) async fn read(view: &PinnedView, range: &KeyRange) -> Result<Self, Error> {
        let mut notes = view.keys(&notes(range)).without_elements();
        let mut found = BTreeMap::new();
        while let Some(note) = notes.next().await? {
            if let KeyContent::String(text) = &note.value
                && str::from_utf8(text).is_ok_and(|text| text.contains(TTL))
            {
                found.insert(note.name, note.revision);
            }
        }
        Ok(Self(found))
    }

    pub(super) fn has(&self, key: &Key) -> bool {
        key.lease.is_some()
            || (!self.0.is_empty() && self.0.get(&note_name(&key.name)) == Some(&key.revision))
    }
}

/// A range that has the notes of the keys in a range, and possibly others.
fn notes(keys: &KeyRange) -> KeyRange {
    let stem = |key: &[u8]| note_name(&key[..key.len().min(STEM_BYTES)]);
    let end = if keys.end.is_empty() || keys.end.len() > STEM_BYTES {
        KeyRange::prefix(REVISIONS).end
    } else {
        stem(&keys.end)
    };
    KeyRange::between(stem(&keys.start), end)
}
