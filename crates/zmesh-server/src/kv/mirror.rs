//! The system keys that track keys mirrored from another cluster.
//!
//! Pure.

/// The prefix of mirror marks. The rest of each key is the mirrored prefix.
pub const MARKS: &[u8] = b"_mirror/keys/";

/// The prefix of the keys that store each mirrored key's revision in the source cluster. The
/// mirrored key follows the prefix.
pub(crate) const REVISIONS: &[u8] = b"_mirror-revision/";

/// Whether a key holds mirror metadata. The queue of a mirror's lock records its promotion.
pub(crate) fn is_note(key: &[u8]) -> bool {
    [&b"_mirror/"[..], b"_lock/mirror/", REVISIONS].iter().any(|prefix| key.starts_with(prefix))
}

/// Whether a key is a lock or mirror metadata. Such keys are local to a cluster and are not
/// mirrored.
pub fn is_of_system(key: &[u8]) -> bool {
    key.starts_with(b"_lock/") || is_note(key)
}
