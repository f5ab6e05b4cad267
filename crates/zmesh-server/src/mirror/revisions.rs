//! Shell: The revisions that mirrored keys have in their source. Each is kept in a key of its own, which changes
//! in the same transaction as the copy.

use bytes::Bytes;

use crate::kv::mirror::REVISIONS;
use crate::kv::{Entry, Error, KEY_BYTES_MAX, KeyRange, Kv, Operation, Revision};

/// The key that has the revision of another; none if that is too long.
pub(super) fn key_of(key: &[u8]) -> Option<Bytes> {
    Some(Bytes::from([REVISIONS, key].concat())).filter(|key| key.len() <= KEY_BYTES_MAX)
}

/// Reads a key in the target of a mirror, with the revision that this value has in the source, if it is a copy.
///
/// So a program can read nearby, and write to the source [if nothing has changed](crate::kv::Set::if_revision).
///
/// # Errors
///
/// [`Error`]; it changes nothing.
///
/// # Cancel safety
///
/// Dropping the future changes nothing.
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

/// Forgets the revisions of the keys with a prefix.
pub(super) async fn forget(target: &Kv, prefix: &str) -> Result<(), Error> {
    let Some(range) = key_of(prefix.as_bytes()).map(KeyRange::prefix) else { return Ok(()) };
    while !target.list(range.clone()).limit(1).await?.entries.is_empty() {
        target.txn().then(Operation::ClearRange { range: range.clone() }).await?;
    }
    Ok(())
}
