//! The keys by which the store knows that others mirror those of another cluster.
//!
//! Pure.

/// The keys that each mark a prefix, which follows.
pub(crate) const MARKS: &[u8] = b"_mirror/keys/";

/// The keys that each have the revision in the source of the key that follows.
pub(crate) const REVISIONS: &[u8] = b"_mirror-revision/";

/// Whether a key tells about a mirror.
pub(crate) fn is_note(key: &[u8]) -> bool {
    key.starts_with(b"_mirror/") || key.starts_with(REVISIONS)
}

/// Whether a key belongs to a lock or to a mirror itself. These belong to one cluster, and are not mirrored.
pub(crate) fn is_of_system(key: &[u8]) -> bool {
    key.starts_with(b"_lock/") || is_note(key)
}
