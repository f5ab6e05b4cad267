//! Shell: Restores the keys of a dump.
//!
//! Invariant: unless the restore replaces keys, it writes each only while the store lacks it.
//! Invariant: no key is deleted. One that has expired since the dump is not written at all.

use bytes::Bytes;

use super::documents::{OpenDocuments, owner_of};
use super::mark::{RestoreMark, RestorePosition};
use super::unchanged::{KeyPresence, Present};
use crate::kv::command::edit::{CollectionShape, Step};
use crate::kv::command::{LogTime, ValueWriter};
use crate::kv::whole::{EditMark, Staged, StoredElement, Writer, expire_step, string_steps};
use crate::kv::{Error, Kind, Kv};

/// Which keys of the dump replace those of the store.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Replacing {
    Nothing,
    /// A dump of version 1 may have a string, and later the collection that hides it.
    Collections,
    Everything,
}

/// The keys of one run of a restore.
#[derive(Debug)]
pub(super) struct RestoredKeys {
    pub(super) writer: Writer,
    pub(super) present: Present,
    replacing: Replacing,
    time: LogTime,
    documents: OpenDocuments,
    /// The collection whose elements are being read.
    staged: Option<Staged>,
    /// What earlier runs have done.
    earlier: RestorePosition,
    /// The keys of the dump that precede the current one.
    position: u64,
    kept: u64,
    pub(super) expired: u64,
}

impl RestoredKeys {
    pub(super) fn new(kv: &Kv, replacing: Replacing, time: LogTime) -> Self {
        Self {
            writer: Writer::restoring(kv),
            present: Present::default(),
            replacing,
            time,
            documents: OpenDocuments::default(),
            staged: None,
            earlier: RestorePosition::default(),
            position: 0,
            kept: 0,
            expired: 0,
        }
    }

    /// Marks the restore as unfinished. It continues after the `earlier` progress.
    pub(super) async fn begin(
        &mut self,
        mark: &RestoreMark,
        earlier: RestorePosition,
    ) -> Result<(), Error> {
        self.earlier = earlier;
        let key = mark.key.clone();
        self.writer.mark =
            Some(EditMark { key, revision: mark.revision, value: earlier.to_bytes() });
        self.writer.commit().await
    }

    /// The keys that were not written because the store has them.
    pub(super) fn kept(&self) -> u64 {
        self.kept + self.writer.kept()
    }

    pub(super) async fn add_string(
        &mut self,
        key: Bytes,
        value: Bytes,
        writer: ValueWriter,
        expires_at: Option<u64>,
    ) -> Result<(), Error> {
        let replaces = self.replacing == Replacing::Everything;
        let presence = self.present.string(&key, &value, expires_at).await?;
        let mut steps = Vec::from_iter(self.documents.step_with(&key));
        let owner = owner_of(&key);
        if self.is_wanted(presence, expires_at) {
            steps.extend(string_steps(key, value, writer, expires_at));
        } else if !replaces || self.is_done() {
            steps.clear();
        }
        self.push((!replaces).then_some(owner), steps).await
    }

    /// Sets the expiry of an earlier string, unless that was kept.
    pub(super) async fn add_expiry(&mut self, key: Bytes, expires_at: u64) -> Result<(), Error> {
        let may_be_own = self.replacing == Replacing::Everything || self.earlier.keys > 0;
        if may_be_own || !self.present.has(&key).await? {
            self.writer.amend(vec![expire_step(key, Some(expires_at))]).await?;
        }
        Ok(())
    }

    pub(super) async fn add_element(&mut self, element: StoredElement) -> Result<(), Error> {
        if self.is_done() {
            return Ok(());
        }
        let staged = self.staged.get_or_insert_with(|| self.writer.new_collection());
        self.present.add_element(&element);
        self.writer.stage(staged, element).await
    }

    /// Completes the collection whose elements were added.
    pub(super) async fn add_collection(
        &mut self,
        key: Bytes,
        shape: CollectionShape,
        expires_at: Option<u64>,
    ) -> Result<(), Error> {
        let presence = self.present.collection(&key, shape, expires_at).await?;
        let is_wanted = self.is_wanted(presence, expires_at);
        // Only a stream exists without elements.
        let empty = || (shape.kind == Kind::Stream).then(|| self.writer.new_collection());
        match self.staged.take().or_else(empty) {
            Some(staged) if is_wanted => {
                let absent = (self.replacing == Replacing::Nothing).then(|| key.clone());
                self.push(absent, staged.publish(key, shape, expires_at)).await
            }
            Some(staged) => {
                let steps = self.writer.discard(&staged);
                self.push(None, steps).await
            }
            None => self.push(None, Vec::new()).await,
        }
    }

    /// Whether an earlier run has handled the current key.
    fn is_done(&self) -> bool {
        self.position < self.earlier.keys
    }

    /// Whether the current key is to be written. Counts it if it is kept or has expired.
    fn is_wanted(&mut self, presence: KeyPresence, expires_at: Option<u64>) -> bool {
        if self.is_done() {
            return false;
        }
        if presence != KeyPresence::Missing && self.replacing != Replacing::Everything {
            self.kept += 1;
            return false;
        }
        if expires_at.is_some_and(|at| self.time.is_past(self.time.to_log(at))) {
            self.expired += 1;
            return false;
        }
        presence != KeyPresence::Same
    }

    /// Adds the steps of the current key. They apply only while the store lacks the key `absent`.
    async fn push(&mut self, absent: Option<Bytes>, steps: Vec<Step>) -> Result<(), Error> {
        match absent.filter(|_| !steps.is_empty()) {
            Some(key) => self.writer.push_if_absent(key, steps).await?,
            None => self.writer.push(steps).await?,
        }
        self.position += 1;
        let keys = self.position.max(self.earlier.keys);
        if let Some(mark) = &mut self.writer.mark {
            mark.value = RestorePosition { keys, ..self.earlier }.to_bytes();
        }
        Ok(())
    }
}
