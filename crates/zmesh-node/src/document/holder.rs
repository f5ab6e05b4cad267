//! A copy of a document that follows the one in the store, and the changes that are made on it.
//!
//! What comes from the store is either the next change, or a whole document, which is taken whatever was
//! there before. Anything else is a [`Gap`], after which everything is read again.
//!
//! The latest changes are kept for two reasons: a change that was made on an earlier version is compared with
//! those that came in between, and whoever reads the changes finds them here. Nobody has a queue of his own:
//! who is too slow for what is kept gets the whole document in their place.
//!
//! Pure. Invariant: the document is the one that the store had at some revision from `seen` on.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use json_patch::Patch;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::difference::decode;
use super::error::{Conflict, Error};
use super::json::{self, DOCUMENT_BYTES_MAX, PATCH_NESTING_MAX};
use super::patch::{Refusal, apply, replacement, replacing, to_json};
use super::places::Places;
use super::record::{self, Record};
use crate::kv::{Entry, Event, Page, Transaction};

/// After so many changes the store gets a whole document again. It keeps those since the last but one.
const COPY_EVERY: usize = 64;
/// A whole document is also written when the changes since the last one are larger than it and this.
const COPY_BYTES_MIN: usize = 16 * 1024;
/// The latest changes that a [`Document`](super::Document) keeps, as long as they have no more than 1 MiB.
pub const CHANGES_KEPT: usize = 128;
const KEPT_BYTES_MAX: usize = 1024 * 1024;
/// What others have written is taken even if they count its bytes in another way.
const TAKEN_BYTES_MAX: usize = 2 * DOCUMENT_BYTES_MAX;

/// A document as it was at some version.
#[derive(Clone, Debug, PartialEq)]
pub struct View {
    /// The number of its last change. It grows by one with each. A document that is deleted and made again goes
    /// on with a higher number, if whoever makes it has heard of the former one. 0 if there is no document.
    pub version: u64,
    /// The document; `null` if there is none.
    pub value: Arc<Value>,
}

impl View {
    /// Reads the document as a `T`. Without a document that is what `T` makes of `null`, such as `None`.
    ///
    /// # Errors
    ///
    /// [`Error::Type`]: it has another form.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, Error> {
        decode(&self.value)
    }
}

/// A change that somebody has made.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    /// The version that it made; 0 if it deleted the document.
    pub version: u64,
    /// The node that made it.
    pub from: String,
    /// What it changed, as JSON Patch. If changes are missing before it, because the reader was too slow or they
    /// are not kept any more, it replaces the whole document.
    pub patch: Value,
}

/// Changes are missing: the document has to be read again.
#[derive(Debug, PartialEq)]
pub(super) struct Gap;

/// A change that can be written.
#[derive(Debug)]
pub(super) struct Draft {
    pub(super) version: u64,
    pub(super) transaction: Transaction,
    /// The version on which it was made.
    pub(super) on: u64,
    record: Record,
}

/// The copy.
#[derive(Debug)]
pub(super) struct Holder {
    name: String,
    from: String,
    origin: String,
    view: View,
    /// What tells the document from others of this name, before it or after it.
    life: String,
    /// What is wrong with what lies in the store, if the view is not that.
    damage: Option<String>,
    /// Every change up to this revision of the store is known.
    seen: u64,
    recent: VecDeque<Recent>,
    /// The number of the last one in `recent`, or of a gap after it; and of the last that others have made.
    last: u64,
    last_of_others: u64,
    /// The version of the last whole document in the store, and what has come since.
    copied: u64,
    since_copy: (usize, usize),
}

#[derive(Debug)]
struct Recent {
    /// The version before it; 0 for the first that is known.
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
            life: String::new(),
            damage: None,
            seen: 0,
            recent: VecDeque::new(),
            last: 0,
            last_of_others: 0,
            copied: 0,
            since_copy: (0, 0),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// The version of the store's last change, also if it does not fit.
    pub(super) fn version(&self) -> u64 {
        self.view.version
    }

    pub(super) fn seen(&self) -> u64 {
        self.seen
    }

    /// The number of the last change, for [`next_after`](Self::next_after).
    pub(super) fn last(&self) -> u64 {
        self.last
    }

    pub(super) fn view(&self) -> Result<View, Error> {
        match &self.damage {
            Some(reason) => Err(Error::Damaged { reason: reason.clone() }),
            None => Ok(self.view.clone()),
        }
    }

    /// Whether the store has nothing that is not known, by what it has for the [head](record::head_key).
    pub(super) fn has(&self, head: Option<&Entry>) -> bool {
        match head {
            Some(head) => head.value == record::head(self.view.version, &self.life),
            None => self.view.version == 0,
        }
    }

    /// Forgets what it knows: what comes next is from another cluster.
    pub(super) fn forget(&mut self) {
        self.seen = 0;
        self.view.version = 0;
    }

    /// Takes all that lies in the store at a revision.
    pub(super) fn load(&mut self, revision: u64, entries: &[Entry]) {
        if revision < self.seen {
            return;
        }
        self.seen = revision;
        let numbered = |entry: &Entry| Some((record::version(&entry.key)?, entry.value.clone()));
        let mut changes: Vec<_> = entries.iter().filter_map(numbered).collect();
        let known = changes.iter().position(|(version, value)| {
            *version == self.view.version
                && serde_json::from_slice(value)
                    .is_ok_and(|record: Record| record.life == self.life)
        });
        if let Some(known) = known.filter(|_| self.damage.is_none()) {
            changes.drain(..=known);
        } else if !changes.is_empty() {
            self.miss();
            self.view.version = 0;
        } else if self.view.version != 0 || self.damage.is_some() {
            self.delete();
        }
        for (version, value) in changes {
            if self.take(version, &value) == Err(Gap) {
                self.spoil(version, format!("there is no change before version {version}"));
            }
        }
    }

    /// Takes what a watch of all changes has told.
    pub(super) fn follow(&mut self, event: &Event) -> Result<(), Gap> {
        let Some(version) = record::version(&event.key).filter(|_| event.revision > self.seen)
        else {
            return Ok(());
        };
        match &event.entry {
            Some(entry) => self.take(version, &entry.value)?,
            None if version == self.view.version => self.delete(),
            None => {}
        }
        // More of the same revision may come.
        self.seen = event.revision - 1;
        Ok(())
    }

    /// Takes what has come since a draft was made, of which the store has told when it refused it.
    pub(super) fn lose(&mut self, on: u64, revision: u64, later: &Page) -> Result<(), Gap> {
        if revision <= self.seen || self.view.version != on {
            return Ok(());
        }
        // The document was deleted, or what came since is not kept any more.
        if later.entries.is_empty() {
            return Err(Gap);
        }
        for entry in &later.entries {
            self.take(record::version(&entry.key).ok_or(Gap)?, &entry.value)?;
        }
        // The page may have ended before the last one.
        if later.next.is_none() {
            self.seen = revision;
        }
        Ok(())
    }

    /// Takes a draft that was written.
    pub(super) fn settle(&mut self, draft: Draft, revision: u64) -> Result<(), Gap> {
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

    /// A change on the present document, if it changes anything. With `on` it was made on that version, and
    /// nobody else may have changed the same parts since.
    pub(super) fn draft(&self, patch: &Patch, on: Option<u64>) -> Result<Option<Draft>, Error> {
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
        // Whoever sets a document to `null` makes one.
        let is_made = present == 0 && whole.is_some();
        if document == *self.view.value && !is_made {
            return Ok(None);
        }
        // The store's revisions grow at least as fast, so a document that is made again goes on higher.
        let version = if present == 0 { self.seen } else { present }.saturating_add(1);
        let (changes, since) = self.since_copy;
        let change = json::write(patch, TAKEN_BYTES_MAX, PATCH_NESTING_MAX)?.len();
        let is_copied = present == 0
            || whole.is_some()
            || changes + 1 >= COPY_EVERY
            || since + change > bytes.max(COPY_BYTES_MIN);
        let record = Record {
            from: self.from.clone(),
            origin: self.origin.clone(),
            life: match present {
                // Nobody makes the same version twice in this way.
                0 => format!("{}-{version}", self.origin),
                _ => self.life.clone(),
            },
            patch: whole.is_none().then(|| patch.clone()),
            document: is_copied.then_some(document),
        };
        let kept_from = is_copied.then_some(self.copied).filter(|first| *first != 0);
        let last = (present, &self.life[..]);
        let transaction = record::write(&self.name, last, (version, &record), kept_from);
        Ok(Some(Draft { version, transaction, on: present, record }))
    }

    /// Whether a change that was made on an earlier version can still be made.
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

    /// The next change after the one with this number, which becomes that of the change. Without `with_own`,
    /// what was changed here is left out.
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
        let (version, from) = (recent.version, recent.from.clone());
        Some(Ok(Change { version, from, patch: to_json(&recent.patch) }))
    }

    /// Takes the change that made a version.
    fn take(&mut self, version: u64, value: &Bytes) -> Result<(), Gap> {
        match serde_json::from_slice(value) {
            Ok(record) => self.add(version, record),
            Err(error) => {
                self.spoil(version, format!("version {version} is no change: {error}"));
                Ok(())
            }
        }
    }

    fn add(&mut self, version: u64, record: Record) -> Result<(), Gap> {
        let Record { from, origin, life, patch, document } = record;
        let present = self.view.version;
        if version == present && life == self.life {
            // A watch that begins anew may tell the last one again.
            return Ok(());
        }
        let is_next = version == present + 1 && life == self.life && self.damage.is_none();
        if document.is_none() && self.damage.is_some() {
            (self.view.version, self.life) = (version, life);
            return Ok(());
        }
        if document.is_none() && !is_next {
            return Err(Gap);
        }
        let mut places = Places::default();
        let made = patch.filter(|_| is_next).and_then(|patch| {
            let made = apply(&self.view.value, &patch, TAKEN_BYTES_MAX, &mut places).ok()?;
            Some((patch, made.0))
        });
        let is_own = origin == self.origin;
        self.life = life;
        let is_copied = document.is_some();
        let (patch, document) = match (made, document) {
            // All have the same from here on, whatever a patch has made of it.
            (Some((patch, _)), Some(document)) => (patch, document),
            (Some((patch, made)), None) => (patch, made),
            (None, Some(document)) => {
                places = Places::everything();
                (replacing(document.clone()), document)
            }
            (None, None) => {
                self.spoil(
                    version,
                    format!("the change of {from} to version {version} does not fit"),
                );
                return Ok(());
            }
        };
        self.damage = None;
        self.view = View { version, value: Arc::new(document) };
        let bytes = json::write(&patch, usize::MAX, PATCH_NESTING_MAX).map_or(0, |text| text.len());
        let (changes, since) = self.since_copy;
        (self.copied, self.since_copy) = match is_copied {
            true => (version, (0, 0)),
            false => (self.copied, (changes + 1, since + bytes)),
        };
        self.push(Recent { on: present, version, from, is_own, patch, places, bytes });
        Ok(())
    }

    fn delete(&mut self) {
        let on = self.view.version;
        (self.view, self.damage) = (View { version: 0, value: Arc::default() }, None);
        (self.copied, self.since_copy, self.life) = (0, (0, 0), String::new());
        let (patch, places) = (replacing(Value::Null), Places::everything());
        let from = String::new();
        self.push(Recent { on, version: 0, from, is_own: false, patch, places, bytes: 0 });
    }

    /// What lies in the store does not fit from this version on, until somebody writes a whole document.
    fn spoil(&mut self, version: u64, reason: String) {
        self.view.version = version;
        self.damage = Some(reason);
        self.miss();
    }

    /// Whoever reads the changes needs the whole document next.
    fn miss(&mut self) {
        self.recent.clear();
        self.last += 1;
        self.last_of_others = self.last;
    }

    fn push(&mut self, recent: Recent) {
        self.last += 1;
        if !recent.is_own {
            self.last_of_others = self.last;
        }
        self.recent.push_back(recent);
        let bytes = |recent: &VecDeque<Recent>| recent.iter().map(|it| it.bytes).sum::<usize>();
        while self.recent.len() > CHANGES_KEPT
            || self.recent.len() > 1 && bytes(&self.recent) > KEPT_BYTES_MAX
        {
            self.recent.pop_front();
        }
    }
}

#[cfg(test)]
mod tests;
