//! The local copy of a document: applies changes from the store and drafts new ones.
//!
//! The store delivers either the next change or a snapshot of the whole document, which replaces
//! any previous state. A change that arrives out of sequence is a [`Gap`] and forces a reload.
//!
//! Recent changes are kept for two reasons: a change based on an earlier version is checked against
//! them for conflicts, and readers of the change stream are served from them. There are no
//! per-reader queues: a reader that falls too far behind gets the whole document instead.
//!
//! Pure. Invariant: the document equals the stored one at some revision at or after `seen`.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use json_patch::Patch;
use serde::de::DeserializeOwned;
use serde_json::Value;
use zmesh_commands::kv::{Entry, Event, Page, Transaction};
use zmesh_protocol::json::parse;

use super::difference::decode;
use super::error::{Conflict, Error};
use super::json::{self, DOCUMENT_BYTES_MAX, PATCH_NESTING_MAX};
use super::patch::{Refusal, apply, replacement, replacing, to_json};
use super::places::Places;
use super::record::{self, ChangeRecord};

/// The number of changes between snapshots. The store keeps the changes since the second-to-last
/// snapshot.
const SNAPSHOT_INTERVAL: usize = 64;
/// A snapshot is also written when the changes since the last snapshot are larger than both the
/// document and this many bytes.
const SNAPSHOT_BYTES_MIN: usize = 16 * 1024;
/// The number of recent changes that a [`Document`](super::Document) keeps, up to a total of 1 MiB.
pub const CHANGES_KEPT: usize = zmesh_base::limit::DOCUMENT_CHANGES;
const KEPT_BYTES_MAX: usize = zmesh_base::limit::DOCUMENT_CHANGE_BYTES;
/// The size limit for other writers' changes. It is lenient, because other clients may count bytes
/// differently.
const ACCEPTED_BYTES_MAX: usize = 2 * DOCUMENT_BYTES_MAX;

/// A document at one version.
#[derive(Clone, Debug, PartialEq)]
pub struct View {
    /// The version, which increases by one with each change, or 0 if the document does not exist.
    /// If a document is deleted and recreated by a writer that saw the old document, it continues
    /// at a higher version.
    pub version: u64,
    /// The document, or `null` if it does not exist.
    pub value: Arc<Value>,
}

impl View {
    /// Deserializes the document as a `T`. A missing document deserializes from `null`, for example
    /// to `None`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Type`] if the document does not match `T`.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, Error> {
        decode(&self.value)
    }
}

/// A change to a document.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    /// The version that the change produced, or 0 if it deleted the document.
    pub version: u64,
    /// The node that made the change.
    pub from: String,
    /// The change as a JSON Patch. If earlier changes were skipped, because the reader was too slow
    /// or they are no longer retained, the patch replaces the whole document.
    pub patch: Value,
}

/// Changes are missing, so the document must be reloaded.
#[derive(Debug, PartialEq)]
pub(super) struct Gap;

/// A change that is ready to be written.
#[derive(Debug)]
pub(super) struct DraftChange {
    pub(super) version: u64,
    pub(super) transaction: Transaction,
    /// The base version.
    pub(super) on: u64,
    record: ChangeRecord,
}

/// The local copy of a document and its recent changes.
#[derive(Debug)]
pub(super) struct Holder {
    name: String,
    from: String,
    origin: String,
    view: View,
    /// The document's incarnation, which distinguishes it from earlier and later documents of the
    /// same name.
    incarnation: String,
    /// The origin of the last change. A mirror's undo can replace that change with another one of the
    /// same version and incarnation.
    last_origin: String,
    /// Why the stored data is invalid, if it is. The view is then out of date.
    damage: Option<String>,
    /// Every change up to this store revision has been applied.
    seen: u64,
    recent: VecDeque<RecentChange>,
    /// The sequence number of the last change in `recent`, or of a later gap. `last_of_others` is
    /// the same, but ignores this copy's own changes.
    last: u64,
    last_of_others: u64,
    /// The version of the last stored snapshot. `since_snapshot` holds the number and total size of
    /// the changes after it.
    snapshot_version: u64,
    since_snapshot: (usize, usize),
}

#[derive(Debug)]
struct RecentChange {
    /// The previous version, or 0 for the first known change.
    on: u64,
    version: u64,
    from: String,
    is_own: bool,
    patch: Patch,
    places: Places,
    bytes: usize,
}

impl Holder {
    pub(super) fn new(name: &str, from: &str, origin: u64) -> Self {
        Self {
            name: name.to_owned(),
            from: from.to_owned(),
            origin: format!("{origin:016x}"),
            view: View { version: 0, value: Arc::default() },
            incarnation: String::new(),
            last_origin: String::new(),
            damage: None,
            seen: 0,
            recent: VecDeque::new(),
            last: 0,
            last_of_others: 0,
            snapshot_version: 0,
            since_snapshot: (0, 0),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the version of the last stored change, even if that change is damaged.
    pub(super) fn version(&self) -> u64 {
        self.view.version
    }

    pub(super) fn seen(&self) -> u64 {
        self.seen
    }

    /// Returns the sequence number of the last change, for [`next_after`](Self::next_after).
    pub(super) fn last(&self) -> u64 {
        self.last
    }

    pub(super) fn view(&self) -> Result<View, Error> {
        match &self.damage {
            Some(reason) => Err(Error::Damaged { reason: reason.clone() }),
            None => Ok(self.view.clone()),
        }
    }

    /// Returns whether the copy is up to date, given the stored [head](record::head_key).
    pub(super) fn is_current(&self, head: Option<&Entry>) -> bool {
        match head {
            Some(head) => head.value == record::head(self.view.version, &self.incarnation),
            None => self.view.version == 0,
        }
    }

    /// Resets the store revision and the version, because the next load comes from a different
    /// cluster.
    pub(super) fn reset(&mut self) {
        self.seen = 0;
        self.view.version = 0;
    }

    /// Loads all changes that are stored at `revision`.
    pub(super) fn load(&mut self, revision: u64, entries: &[Entry]) {
        if revision < self.seen {
            return;
        }
        self.seen = revision;
        let numbered = |entry: &Entry| Some((record::version(&entry.key)?, entry.value.clone()));
        let mut changes: Vec<_> = entries.iter().filter_map(numbered).collect();
        let known = changes.iter().position(|(version, value)| {
            *version == self.view.version
                && serde_json::from_slice(value).is_ok_and(|record| self.is_last(*version, &record))
        });
        if let Some(known) = known.filter(|_| self.damage.is_none()) {
            changes.drain(..=known);
        } else if !changes.is_empty() {
            self.record_gap();
            self.view.version = 0;
        } else if self.view.version != 0 || self.damage.is_some() {
            self.delete();
        }
        for (version, value) in changes {
            if self.apply_stored(version, &value) == Err(Gap) {
                self.mark_damaged(
                    version,
                    format!("the change before version {version} is missing"),
                );
            }
        }
    }

    /// Applies an event from the watch on the document's changes.
    pub(super) fn follow(&mut self, event: &Event) -> Result<(), Gap> {
        let Some(version) = record::version(&event.key).filter(|_| event.revision > self.seen)
        else {
            return Ok(());
        };
        match &event.entry {
            Some(entry) => self.apply_stored(version, &entry.value)?,
            None if version == self.view.version => self.delete(),
            None => {}
        }
        // More events of the same revision may follow.
        self.seen = event.revision - 1;
        Ok(())
    }

    /// Applies the intervening changes that the store returned when it rejected a draft.
    pub(super) fn apply_rejection(
        &mut self,
        on: u64,
        revision: u64,
        later: &Page,
    ) -> Result<(), Gap> {
        if revision <= self.seen || self.view.version != on {
            return Ok(());
        }
        // The document was deleted, or the intervening changes are no longer retained.
        if later.entries.is_empty() {
            return Err(Gap);
        }
        for entry in &later.entries {
            self.apply_stored(record::version(&entry.key).ok_or(Gap)?, &entry.value)?;
        }
        // The page may not include the latest change.
        if later.next.is_none() {
            self.seen = revision;
        }
        Ok(())
    }

    /// Applies a draft that was committed.
    pub(super) fn apply_committed(&mut self, draft: DraftChange, revision: u64) -> Result<(), Gap> {
        if revision <= self.seen || self.view.version >= draft.version {
            return Ok(());
        }
        if self.view.version != draft.on {
            return Err(Gap);
        }
        self.add(draft.version, draft.record)?;
        self.seen = revision;
        Ok(())
    }

    /// Drafts a change to the current document, or returns `None` for a no-op. If a base version
    /// `on` is given, fails when a later change has touched the same parts.
    pub(super) fn draft(
        &self,
        patch: &Patch,
        on: Option<u64>,
    ) -> Result<Option<DraftChange>, Error> {
        self.view()?;
        let whole = replacement(patch);
        let mut places = Places::default();
        let applied = apply(&self.view.value, patch, DOCUMENT_BYTES_MAX, &mut places);
        if let Some(on) = on {
            self.compare(on, &places)?;
        }
        let present = self.view.version;
        let (document, bytes) = applied.map_err(|refusal| match refusal {
            Refusal::Misfit(operation, reason) => {
                Error::Misfit { operation, version: present, reason }
            }
            Refusal::Unfit(unfit) => unfit.into(),
        })?;
        // Setting a missing document to `null` creates it.
        let is_created = present == 0 && whole.is_some();
        if json::is_same(&document, &self.view.value) && !is_created {
            return Ok(None);
        }
        // Store revisions grow at least as fast as versions, so a recreated document continues at a
        // higher version.
        let version = if present == 0 { self.seen } else { present }.saturating_add(1);
        let (changes, since) = self.since_snapshot;
        let change = json::write(patch, ACCEPTED_BYTES_MAX, PATCH_NESTING_MAX)?.len();
        let is_snapshot = present == 0
            || whole.is_some()
            || changes + 1 >= SNAPSHOT_INTERVAL
            || since + change > bytes.max(SNAPSHOT_BYTES_MIN);
        let record = ChangeRecord {
            from: self.from.clone(),
            origin: self.origin.clone(),
            life: match present {
                // Unique, because one origin never creates a document at the same version twice.
                0 => format!("{}-{version}", self.origin),
                _ => self.incarnation.clone(),
            },
            patch: whole.is_none().then(|| patch.clone()),
            document: is_snapshot.then_some(document),
        };
        let kept_from = is_snapshot.then_some(self.snapshot_version).filter(|first| *first != 0);
        let transaction =
            record::write(&self.name, present, &self.incarnation, version, &record, kept_from);
        Ok(Some(DraftChange { version, transaction, on: present, record }))
    }

    /// Checks that a change based on version `on` does not conflict with later changes.
    fn compare(&self, on: u64, places: &Places) -> Result<(), Error> {
        let present = self.view.version;
        if on == present {
            return Ok(());
        }
        let Some(next) = self.recent.iter().position(|recent| recent.on == on) else {
            return Err(Error::VersionUnknown { asked: on, present });
        };
        for recent in self.recent.range(next..) {
            if let Some(place) = places.conflict(&recent.places) {
                return Err(Error::Conflict(Box::new(Conflict {
                    path: place.path().to_owned(),
                    from: recent.from.clone(),
                    version: recent.version,
                    patch: to_json(&recent.patch),
                })));
            }
        }
        Ok(())
    }

    /// Returns the first change after the sequence number `number`, and advances `number` to it.
    /// Skips this copy's own changes unless `with_own` is set.
    pub(super) fn next_after(
        &self,
        number: &mut u64,
        with_own: bool,
    ) -> Option<Result<Change, Error>> {
        let last = if with_own { self.last } else { self.last_of_others };
        if *number >= last {
            return None;
        }
        let first = self.last + 1 - self.recent.len() as u64;
        let kept = (*number + 1).checked_sub(first).and_then(|skip| usize::try_from(skip).ok());
        let Some(kept) = kept else {
            *number = self.last;
            let from = self.recent.back().map(|last| last.from.clone()).unwrap_or_default();
            return Some(self.view().map(|View { version, value }| Change {
                version,
                from,
                patch: to_json(&replacing(Value::clone(&value))),
            }));
        };
        let mut later = (*number + 1..).zip(self.recent.range(kept..));
        let (next, recent) = later.find(|(_, recent)| with_own || !recent.is_own)?;
        *number = next;
        let version = recent.version;
        let from = recent.from.clone();
        Some(Ok(Change { version, from, patch: to_json(&recent.patch) }))
    }

    /// Decodes and applies the stored change for `version`.
    fn apply_stored(&mut self, version: u64, value: &Bytes) -> Result<(), Gap> {
        match parse(value) {
            Ok(record) => self.add(version, record),
            Err(error) => {
                self.mark_damaged(
                    version,
                    format!("version {version} is not a valid change: {error}"),
                );
                Ok(())
            }
        }
    }

    /// Whether this is the last change that the copy has applied.
    fn is_last(&self, version: u64, record: &ChangeRecord) -> bool {
        (version, &record.life, &record.origin)
            == (self.view.version, &self.incarnation, &self.last_origin)
    }

    fn add(&mut self, version: u64, record: ChangeRecord) -> Result<(), Gap> {
        if self.is_last(version, &record) {
            // A restarted watch may deliver the last change again.
            return Ok(());
        }
        let ChangeRecord { from, origin, life, patch, document } = record;
        let present = self.view.version;
        let is_next = version == present + 1 && life == self.incarnation && self.damage.is_none();
        if document.is_none() && self.damage.is_some() {
            self.view.version = version;
            self.incarnation = life;
            self.last_origin = origin;
            return Ok(());
        }
        if document.is_none() && !is_next {
            return Err(Gap);
        }
        let mut places = Places::default();
        let made = patch.filter(|_| is_next).and_then(|patch| {
            let made = apply(&self.view.value, &patch, ACCEPTED_BYTES_MAX, &mut places).ok()?;
            Some((patch, made.0))
        });
        let is_own = origin == self.origin;
        self.incarnation = life;
        self.last_origin = origin;
        let is_snapshot = document.is_some();
        let (patch, document) = match (made, document) {
            // Prefer the snapshot to the patch's result, so that all copies converge.
            (Some((patch, _)), Some(document)) => (patch, document),
            (Some((patch, made)), None) => (patch, made),
            (None, Some(document)) => {
                places = Places::everything();
                (replacing(document.clone()), document)
            }
            (None, None) => {
                self.mark_damaged(version, format!("version {version} from {from} does not apply"));
                return Ok(());
            }
        };
        self.damage = None;
        self.view = View { version, value: Arc::new(document) };
        let bytes = json::write(&patch, usize::MAX, PATCH_NESTING_MAX).map_or(0, |text| text.len());
        let (changes, since) = self.since_snapshot;
        (self.snapshot_version, self.since_snapshot) = if is_snapshot {
            (version, (0, 0))
        } else {
            (self.snapshot_version, (changes + 1, since + bytes))
        };
        self.push(RecentChange { on: present, version, from, is_own, patch, places, bytes });
        Ok(())
    }

    fn delete(&mut self) {
        let on = self.view.version;
        self.view = View { version: 0, value: Arc::default() };
        self.damage = None;
        self.snapshot_version = 0;
        self.since_snapshot = (0, 0);
        self.incarnation = String::new();
        let patch = replacing(Value::Null);
        let places = Places::everything();
        let from = String::new();
        self.push(RecentChange { on, version: 0, from, is_own: false, patch, places, bytes: 0 });
    }

    /// Marks the document as damaged from `version` on, until a snapshot is written.
    fn mark_damaged(&mut self, version: u64, reason: String) {
        self.view.version = version;
        self.damage = Some(reason);
        self.record_gap();
    }

    /// Records a gap, so that readers of the change stream get the whole document next.
    fn record_gap(&mut self) {
        self.recent.clear();
        self.last += 1;
        self.last_of_others = self.last;
    }

    fn push(&mut self, recent: RecentChange) {
        self.last += 1;
        if !recent.is_own {
            self.last_of_others = self.last;
        }
        self.recent.push_back(recent);
        let bytes =
            |recent: &VecDeque<RecentChange>| recent.iter().map(|it| it.bytes).sum::<usize>();
        while self.recent.len() > CHANGES_KEPT
            || self.recent.len() > 1 && bytes(&self.recent) > KEPT_BYTES_MAX
        {
            self.recent.pop_front();
        }
    }
}

#[cfg(test)]
mod tests;
