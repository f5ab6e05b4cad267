//! Rows: the entries of the one sorted map that holds keys of every type, and the outbox.

pub(crate) mod key;
pub mod layout;
pub(crate) mod merge;
pub mod outbox;
pub(crate) mod score_index;
pub(crate) mod version;

use std::time::Duration;

use bytes::Bytes;

use crate::kv::command::{KEY_BYTES_MAX, KeyRange};
use crate::rows::layout::Row;

/// What a query is about.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum ReadMode {
    /// The rows in a range.
    Rows,
    /// The logical keys in a range.
    Keys,
    /// The rows that hold the keys in a range.
    RowsOfKeys,
}

impl ReadMode {
    /// Whether a change of this row can concern a query for the range.
    pub(crate) fn may_match(self, range: &KeyRange, name: &[u8]) -> bool {
        match (self, Row::of(name)) {
            (Self::Rows, _) => range.contains(name),
            (Self::RowsOfKeys, Row::Element { .. } | Row::Trim { .. }) => true,
            (Self::Keys | Self::RowsOfKeys, row) => row.key().is_some_and(|it| range.contains(it)),
        }
    }
}

/// The prefix of mirror marks. The rest of each key is the mirrored prefix.
pub const MARKS: &[u8] = b"_mirror/keys/";

/// The prefix of the keys that record the progress of mirrored topics. The topic's name follows.
pub(crate) const TOPIC_MARKS: &[u8] = b"_mirror/topics/";

/// The prefix of the keys that store each mirrored key's revision in the source cluster. The
/// mirrored key follows the prefix.
pub const REVISIONS: &[u8] = b"_mirror-revision/";

/// The prefixes of the keys that a replacement has set aside, and of their manifests.
pub(crate) const SET_ASIDE: [&[u8]; 2] = [b"_mirror/was/", b"_mirror/undo/"];

/// How long they are kept.
pub const SET_ASIDE_FOR: Duration = zmesh_protocol::replica::copy::UNDO_PERIOD;

/// How much of a long key its note's name contains. A checksum of the key follows.
pub const STEM_BYTES: usize = KEY_BYTES_MAX - REVISIONS.len() - 8;

/// What precedes the TTL of a leased key in its note.
pub const TTL: &str = " ttl=";

/// The name of the key that stores a mirrored key's source revision.
pub fn note_name(key: &[u8]) -> Bytes {
    if REVISIONS.len() + key.len() <= KEY_BYTES_MAX {
        return [REVISIONS, key].concat().into();
    }
    let checksum = format!("{:08x}", crc32c::crc32c(key));
    [REVISIONS, &key[..STEM_BYTES], checksum.as_bytes()].concat().into()
}

/// Whether a key holds mirror metadata. The queue of a mirror's lock records its promotion.
pub fn is_note(key: &[u8]) -> bool {
    [&b"_mirror/"[..], b"_lock/mirror/", REVISIONS].iter().any(|prefix| key.starts_with(prefix))
}

/// Whether a key is a lock or mirror metadata. Such keys are local to a cluster and are not
/// mirrored.
pub fn is_of_system(key: &[u8]) -> bool {
    key.starts_with(b"_lock/") || is_note(key)
}
