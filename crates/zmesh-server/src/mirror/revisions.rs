//! Shell: The source revisions of mirrored keys. Each is stored in a separate key that is written
//! in the same transaction as the copy.

use bytes::Bytes;

use crate::kv::mirror::REVISIONS;
use crate::kv::{Entry, Error, KEY_BYTES_MAX, KeyRange, Kv, Operation, Revision};

/// Returns the key that stores the source revision of `key`, or `None` if it would be too long.
pub(super) fn key_of(key: &[u8]) -> Option<Bytes> {
    Some(Bytes::from([REVISIONS, key].concat())).filter(|key| key.len() <= KEY_BYTES_MAX)
}

/// Reads a key from a mirror's target, with the value's revision in the source if it is a copy.
///
/// A program can thus read from a nearby cluster and write to the source [if the key is
/// unchanged](crate::kv::Set::if_revision).
///
/// # Errors
///
/// Returns an [`Error`] if the store cannot be read. The call has no effect.
///
/// # Cancel safety
///
/// Dropping the future has no effect.
pub async fn get(
    target: &Kv,
    key: impl Into<Bytes>,
) -> Result<Option<(Entry, Option<Revision>)>, Error> {
    let page = target.list(KeyRange::key(key)).await?;
    let Some(entry) = page.entries.into_iter().next() else { return Ok(None) };
    let Some(key) = key_of(&entry.key) else { return Ok(Some((entry, None))) };
    let kept = target.get(key).at(page.revision).await?.filter(|it| it.revision == entry.revision);
    Ok(Some((entry, kept.and_then(|kept| str::from_utf8(&kept.value).ok()?.parse().ok()))))
}

/// Deletes the stored source revisions of the keys with a prefix.
pub(super) async fn forget(target: &Kv, prefix: &str) -> Result<(), Error> {
    let Some(range) = key_of(prefix.as_bytes()).map(KeyRange::prefix) else { return Ok(()) };
    while !target.list(range.clone()).limit(1).await?.entries.is_empty() {
        target.txn().then(Operation::ClearRange { range: range.clone() }).await?;
    }
    Ok(())
}
