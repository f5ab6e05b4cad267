//! Shell: The key that marks a restore as unfinished, and records how far it has come.
//!
//! Without it, resuming could not be told from restoring into a live cluster, which brings back
//! every key that was deleted since the dump. Each edit of a restore also updates the mark, so a
//! resumed restore does not even bring back what was deleted since the interruption.
//!
//! The key is one of the notes of copies, which dumps, mirrors, feeds and Redis clients omit.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::dump::{DumpSelection, Header};
use crate::kv::{self, KeyRange, Kv};
use crate::undecodable;

const PREFIX: &str = "_mirror/restore/";

/// The value of the key, as JSON.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(super) struct RestorePosition {
    /// The checksum of the dump, if that was checked.
    pub(super) checksum: Option<u32>,
    /// How many of the dump's keys are done.
    pub(super) keys: u64,
}

/// The mark of one dump and selection, as it is in the store.
#[derive(Debug)]
pub(super) struct RestoreMark {
    pub(super) key: Bytes,
    /// 0 if the store does not have the key.
    pub(super) revision: u64,
    progress: Option<RestorePosition>,
}

impl RestoreMark {
    pub(super) async fn load(
        kv: &Kv,
        header: &Header,
        selection: Option<&DumpSelection>,
    ) -> Result<Self, kv::Error> {
        let parts = selection.map_or(0, DumpSelection::checksum);
        let key = Bytes::from(format!("{PREFIX}{}-{parts:08x}", header.revision));
        let Some(entry) = kv.get(key.clone()).await? else {
            return Ok(Self { key, revision: 0, progress: None });
        };
        let progress = serde_json::from_slice(&entry.value).map_err(|_| undecodable(&key))?;
        Ok(Self { key, revision: entry.revision, progress: Some(progress) })
    }

    /// The progress of an unfinished restore of the dump with this checksum.
    pub(super) fn unfinished(&self, checksum: Option<u32>) -> Option<RestorePosition> {
        self.progress.filter(|it| it.checksum.zip(checksum).is_none_or(|(one, other)| one == other))
    }
}

impl RestorePosition {
    pub(super) fn to_bytes(self) -> Bytes {
        serde_json::to_vec(&self).expect("numbers can be serialized").into()
    }
}

/// Returns the keys that mark restores which are running or were interrupted.
///
/// # Errors
///
/// The store cannot be read.
pub async fn unfinished_restores(kv: &Kv) -> Result<Vec<Bytes>, kv::Error> {
    let marks = kv.list(KeyRange::prefix(PREFIX)).keys_only().await?;
    Ok(marks.entries.into_iter().map(|entry| entry.key).collect())
}

/// How many of the store's `keys` are not marks.
pub(super) async fn other_keys(kv: &Kv, keys: u64) -> Result<u64, kv::Error> {
    Ok(keys.saturating_sub(unfinished_restores(kv).await?.len() as u64))
}
