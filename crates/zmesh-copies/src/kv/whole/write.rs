//! Shell: Writes whole keys, many per edit.
//!
//! A string is set together with its expiry. A collection is staged where no reader sees it, and
//! then published, which replaces a key of any type. An edit that has only plain strings is an
//! ordinary transaction, except in a restore.
//!
//! Invariant: the steps of one [`push`](Writer::push) are applied in one edit.

use std::collections::BTreeSet;
use std::mem::take;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_base::feature::Feature;
use zmesh_client::internals::*;
use zmesh_mesh::internals::*;

use super::key::{Key, KeyContent, StoredElement};
use super::read::PinnedView;
use crate::kv::command::ValueWriter;
use crate::kv::command::edit::{
    CollectionShape, Expiry, KvEdit, LARGE_STEPS_MAX, LargeEdit, STEPS_MAX, Step,
};
use crate::kv::{Condition, Error, Kv, OPERATIONS_MAX, Operation, Txn};

/// The maximum size of an edit with more than one key.
const EDIT_BYTES_MAX: usize = 1 << 20;
/// The same for a [`LargeEdit`], which leaves space in a command for its mark.
const LARGE_EDIT_BYTES_MAX: usize = 7 << 20;
/// An upper bound on what a step's encoding adds to its size.
const STEP_BYTES: usize = 48;
/// The maximum size of a stage with more than one element.
pub(crate) const STAGE_BYTES_MAX: usize = 512 << 10;
/// What an element counts in addition to its bytes, which bounds the rows per edit.
const ELEMENT_BYTES: usize = 128;
/// The places in each edit for the mark and its condition.
const MARK_STEPS: usize = 2;
/// How long to try discarding staged collections. The store discards them after 5 minutes anyway.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// Batches the steps of keys into edits.
#[derive(Debug)]
pub(crate) struct Writer {
    kv: Kv,
    pub(crate) mark: Option<EditMark>,
    is_restore: bool,
    /// The pushes that apply only while a key is absent. They precede `steps` in the edit.
    conditional: Vec<(Bytes, Vec<Step>)>,
    /// How many of those were dropped, because the key existed.
    kept: u64,
    steps: Vec<Step>,
    bytes: usize,
    /// The pushes in `steps`, and those that were applied.
    pending: u64,
    written: u64,
    /// The collections that were staged in edits of their own, and are not published yet.
    staged: BTreeSet<u64>,
}

/// A key that every edit sets, provided that it still has `revision`. If another writer has changed
/// it, the edit fails with [`Error::Conflict`].
#[derive(Debug)]
pub(crate) struct EditMark {
    pub(crate) key: Bytes,
    pub(crate) revision: u64,
    pub(crate) value: Bytes,
}

/// A collection that is being written.
#[derive(Debug)]
pub(crate) struct Staged {
    id: u64,
    is_first: bool,
    /// The elements that are not sent yet.
    elements: Vec<StoredElement>,
    bytes: usize,
}

impl Writer {
    pub(crate) fn new(kv: &Kv, mark: Option<EditMark>) -> Self {
        Self {
            kv: kv.clone(),
            mark,
            is_restore: false,
            conditional: Vec::new(),
            kept: 0,
            steps: Vec::new(),
            bytes: 0,
            pending: 0,
            written: 0,
            staged: BTreeSet::new(),
        }
    }

    /// Creates the writer of a restore, which may exceed the store's limit a little.
    pub(crate) fn restoring(kv: &Kv) -> Self {
        Self { is_restore: true, ..Self::new(&zmesh_node::__private::restoring(kv), None) }
    }

    /// Whether an edit may have thousands of keys. A mirror needs that to keep transactions whole.
    fn has_large_edits(&self) -> bool {
        self.mark.is_some() && !self.is_restore
    }

    /// Adds the steps of one key. Applies the earlier ones first if the edit is full.
    pub(crate) async fn push(&mut self, steps: Vec<Step>) -> Result<(), Error> {
        self.amend(steps).await?;
        self.pending += 1;
        Ok(())
    }

    /// Like [`push`](Self::push), but the steps are dropped if the store has `key` by then.
    pub(crate) async fn push_if_absent(
        &mut self,
        key: Bytes,
        steps: Vec<Step>,
    ) -> Result<(), Error> {
        let count = steps.len();
        self.push(steps).await?;
        self.conditional.push((key, self.steps.split_off(self.steps.len() - count)));
        Ok(())
    }

    /// Like [`push`](Self::push), for a key that is already counted.
    pub(crate) async fn amend(&mut self, steps: Vec<Step>) -> Result<(), Error> {
        let has_writers = Feature::SparingFlush.is_enabled_at(self.kv.client().agreed_level());
        let steps =
            if has_writers { steps } else { steps.into_iter().map(without_writer).collect() };
        let bytes: usize = steps.iter().map(size).sum();
        let conditional: usize = self.conditional.iter().map(|(_, steps)| steps.len() + 1).sum();
        // In a restore, these steps may get a condition.
        let own = steps.len() + usize::from(self.is_restore);
        let count = conditional + self.steps.len() + own + MARK_STEPS;
        let total = self.bytes + bytes;
        let fits = if self.has_large_edits() {
            count <= LARGE_STEPS_MAX && total + count * STEP_BYTES <= LARGE_EDIT_BYTES_MAX
        } else {
            let is_plain = !self.is_restore
                && self.all_steps().chain(&steps).all(|it| matches!(it, Step::Operation(_)));
            count <= if is_plain { OPERATIONS_MAX } else { STEPS_MAX } && total <= EDIT_BYTES_MAX
        };
        if !fits {
            self.flush().await?;
        }
        self.steps.extend(steps);
        self.bytes += bytes;
        Ok(())
    }

    fn all_steps(&self) -> impl Iterator<Item = &Step> {
        self.conditional.iter().flat_map(|(_, steps)| steps).chain(&self.steps)
    }

    /// Applies the steps that were pushed, if there are any.
    #[erased]
    pub(crate) async fn flush(&mut self) -> Result<(), Error> {
        if self.all_steps().next().is_none() {
            self.written += take(&mut self.pending);
            return Ok(());
        }
        self.commit().await
    }

    /// Applies the steps that were pushed, and the mark even if there are none.
    #[erased]
    pub(crate) async fn commit(&mut self) -> Result<(), Error> {
        let published = Vec::from_iter(self.all_steps().filter_map(published_id));
        while let Some(key) = self.apply().await? {
            for (_, steps) in self.conditional.extract_if(.., |(absent, _)| *absent == key) {
                let staged = steps.iter().filter_map(published_id);
                self.steps.extend(staged.map(|id| Step::Discard { id }));
                self.kept += 1;
            }
        }
        self.conditional.clear();
        self.steps.clear();
        self.bytes = 0;
        self.staged.retain(|id| !published.contains(id));
        self.written += take(&mut self.pending);
        Ok(())
    }

    /// Applies the edit, unless a key that must be absent exists. Returns that key.
    async fn apply(&mut self) -> Result<Option<Bytes>, Error> {
        let mut edit = KvEdit::default();
        edit.conditions
            .extend(self.conditional.iter().map(|(key, _)| Condition::absent(key.clone())));
        if let Some(EditMark { key, revision, value }) = &self.mark {
            edit.conditions.push(Condition::revision(key.clone(), *revision));
            edit.then.push(Step::Operation(Operation::set(key.clone(), value.clone())));
        }
        edit.then.extend(self.all_steps().cloned());
        let settled = if self.has_large_edits() && edit.then.len() >= OPERATIONS_MAX {
            let edit = LargeEdit { conditions: edit.conditions, steps: edit.then };
            zmesh_node::__private::apply_large_edit(&self.kv, edit).await?
        } else {
            Txn::of_edit(&self.kv, edit).await?
        };
        if let Some(unmet) = settled.unmet {
            return match self.conditional.get(usize::from(unmet.condition)) {
                Some((key, _)) => Ok(Some(key.clone())),
                None => Err(Error::Conflict { current: unmet.current }),
            };
        }
        if let Some(mark) = &mut self.mark {
            mark.revision = settled.revision;
        }
        Ok(None)
    }

    /// Returns the steps that make `name` a copy of `key`, which is read from `view`.
    #[erased]
    pub(crate) async fn copy(
        &mut self,
        view: &PinnedView,
        key: &Key,
        name: Bytes,
        expires_at: Option<u64>,
    ) -> Result<Vec<Step>, Error> {
        let shape = match &key.value {
            KeyContent::String(value) => {
                return Ok(string_steps(name, value.clone(), key.writer, expires_at));
            }
            KeyContent::Collection { header, .. } => header.shape(),
        };
        let mut elements = view.elements(key);
        let mut staged = self.new_collection();
        while let Some(element) = elements.next().await? {
            self.stage(&mut staged, element).await?;
        }
        Ok(staged.publish(name, shape, expires_at))
    }

    pub(crate) fn new_collection(&self) -> Staged {
        let id = self.kv.client().node().unique_id();
        Staged { id, is_first: true, elements: Vec::new(), bytes: 0 }
    }

    /// Adds an element to a collection. Sends the earlier ones first if the stage is full.
    pub(crate) async fn stage(
        &mut self,
        staged: &mut Staged,
        element: StoredElement,
    ) -> Result<(), Error> {
        let bytes = element_size(&element.0, Some(&element.1));
        if staged.bytes > 0 && staged.bytes + bytes > STAGE_BYTES_MAX {
            self.staged.insert(staged.id);
            self.kv.txn().then_step(staged.take()).await?;
        }
        staged.elements.push(element);
        staged.bytes += bytes;
        Ok(())
    }

    /// Returns the steps that free the staged elements of a collection that is not needed after
    /// all.
    pub(crate) fn discard(&mut self, staged: &Staged) -> Vec<Step> {
        Vec::from_iter(self.staged.remove(&staged.id).then_some(Step::Discard { id: staged.id }))
    }

    /// After an error, drops the steps that were not applied and frees what was staged.
    pub(crate) async fn abandon(&mut self) {
        self.conditional = Vec::new();
        self.steps = Vec::new();
        self.bytes = 0;
        self.pending = 0;
        let kv = self.kv.clone().with_timeout(DISCARD_TIMEOUT);
        for id in take(&mut self.staged) {
            if kv.txn().then_step(Step::Discard { id }).await.is_err() {
                return;
            }
        }
    }

    /// The number of pushes that were dropped because their key existed.
    pub(crate) fn kept(&self) -> u64 {
        self.kept
    }

    /// The number of pushes that are known to be applied.
    pub(crate) fn written(&self) -> u64 {
        self.written
    }
}

impl Staged {
    /// Returns the steps that stage the last elements and give the collection its name.
    pub(crate) fn publish(
        mut self,
        key: Bytes,
        shape: CollectionShape,
        expires_at: Option<u64>,
    ) -> Vec<Step> {
        let expire = expires_at.map(|_| expire_step(key.clone(), expires_at));
        [self.take(), Step::Publish { key, shape, id: self.id }].into_iter().chain(expire).collect()
    }

    fn take(&mut self) -> Step {
        self.bytes = 0;
        let is_first = take(&mut self.is_first);
        let elements = take(&mut self.elements);
        Step::Stage { id: self.id, is_first, elements }
    }
}

/// The steps that replace a key with a string.
pub(crate) fn string_steps(
    key: Bytes,
    value: Bytes,
    writer: ValueWriter,
    expires_at: Option<u64>,
) -> Vec<Step> {
    let expire = expires_at.map(|_| expire_step(key.clone(), expires_at));
    let set = match writer {
        ValueWriter::Native => Step::Operation(Operation::set(key, value)),
        ValueWriter::Redis | ValueWriter::Unknown => Step::SetCopy { key, value, writer },
    };
    [set].into_iter().chain(expire).collect()
}

/// A step for a store that records no writers.
fn without_writer(step: Step) -> Step {
    if let Step::SetCopy { key, value, .. } = step {
        Step::Operation(Operation::set(key, value))
    } else {
        step
    }
}

/// The step that sets or removes the expiry of a key.
pub(crate) fn expire_step(key: Bytes, expires_at: Option<u64>) -> Step {
    Step::Expire { key, expiry: expires_at.map_or(Expiry::Never, Expiry::At) }
}

fn published_id(step: &Step) -> Option<u64> {
    if let Step::Publish { id, .. } = step { Some(*id) } else { None }
}

fn size(step: &Step) -> usize {
    let content = match step {
        Step::Operation(Operation::Set { value, .. }) | Step::SetCopy { value, .. } => value.len(),
        Step::Stage { elements, .. } => {
            elements.iter().map(|(part, value)| element_size(part, Some(value))).sum()
        }
        Step::Patch { elements, .. } => {
            elements.iter().map(|(part, value)| element_size(part, value.as_ref())).sum()
        }
        Step::ClearAll { .. }
        | Step::Discard { .. }
        | Step::Expire { .. }
        | Step::Operation(_)
        | Step::Publish { .. } => 0,
    };
    step.key().map_or(0, Bytes::len) + content
}

fn element_size(part: &Bytes, value: Option<&Bytes>) -> usize {
    ELEMENT_BYTES + part.len() + value.map_or(0, Bytes::len)
}
