//! A view of the store overlaid with a batch's uncommitted changes, and the batch's limits.
//!
//! Every access is charged to the batch's work budget. Once a limit is reached, reads find nothing
//! and writes are ignored, so the command ends quickly. [`Draft::check`] then returns the limit
//! error, and the caller rolls the command back.
//!
//! Pure.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use super::super::mirrors;
use super::super::store::Store;
use super::super::version::cost;
use super::reply::{Answer, Error};
use crate::kv::command::{KEY_BYTES_MAX, KeyRange, VALUE_BYTES_MAX};

/// The work budget of a batch. It is limited because a running batch blocks the replica. One byte
/// counts as one unit.
const WORK_MAX: usize = 64 << 20;
/// The amount of work after which a batch starts no further commands.
const WORK_ENOUGH: usize = WORK_MAX / 8;
/// The work costs of advancing to the next key, looking up a key, and changing a key.
pub(super) const STEP: usize = 64;
const LOOKUP: usize = 2 * STEP;
const CHANGE: usize = 8 * STEP;

pub(super) const TOO_MUCH: Error = Error::new(
    "ERR too much work for one command or transaction: use SCAN, COUNT or smaller parts",
);
pub(super) const TOO_LONG: Error = Error::new("ERR string exceeds maximum allowed size (8 MiB)");
const FULL: Error =
    Error::new("OOM the store has reached its limit: delete keys, or see `zmesh kv limits`");

/// New values by key; `None` deletes the key.
pub(in crate::kv::machine) type Changes = BTreeMap<Bytes, Option<Bytes>>;

/// The store with a batch's uncommitted changes, an undo log and a work budget.
pub(in crate::kv::machine) struct Draft<'a> {
    pub(super) store: &'a Store,
    has_mirrors: bool,
    /// The number of [inner](super::keyspace::is_inner) keys in the store.
    pub(super) inner_keys: usize,
    pub(super) changes: Changes,
    /// The undo log: each changed key with the entry that it had in `changes` before.
    undo: Vec<(Bytes, Option<Option<Bytes>>)>,
    /// The total size written, not counting what was replaced.
    written: u64,
    work: Cell<usize>,
    limit: OnceCell<Error>,
}

impl<'a> Draft<'a> {
    pub(in crate::kv::machine) fn new(
        store: &'a Store,
        has_mirrors: bool,
        inner_keys: usize,
    ) -> Self {
        let (changes, undo, work, limit) = Default::default();
        Self { store, has_mirrors, inner_keys, changes, undo, written: 0, work, limit }
    }

    /// Charges work to the budget, and returns whether the command may continue.
    pub(super) fn spend(&self, work: usize) -> bool {
        self.work.set(self.work.get().saturating_add(work));
        if self.work.get() > WORK_MAX {
            self.fail(TOO_MUCH);
        }
        self.limit.get().is_none()
    }

    pub(super) fn has_done_enough(&self) -> bool {
        self.work.get() > WORK_ENOUGH
    }

    pub(super) fn fail(&self, limit: Error) {
        self.limit.get_or_init(|| limit);
    }

    /// Fails if a limit was reached.
    pub(super) fn check(&self) -> Answer<()> {
        if !self.store.fits_quota(self.written, 0) && self.spend(self.changes.len() * LOOKUP) {
            let added = self
                .changes
                .iter()
                .filter_map(|(key, new)| Some(cost(key.len(), new.as_ref()?.len())));
            let removed = self.changes.keys().filter_map(|key| Some(self.store.get(key)?.cost()));
            if !self.store.fits_quota(added.sum(), removed.sum()) {
                self.fail(FULL);
            }
        }
        self.limit.get().cloned().map_or(Ok(()), Err)
    }

    fn look_up(&self, key: &[u8]) -> Option<&[u8]> {
        match self.spend(LOOKUP + key.len()).then(|| self.changes.get(key))? {
            Some(changed) => changed.as_deref(),
            None => self.store.get(key).map(|version| version.value()),
        }
    }

    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.look_up(key).is_some()
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.look_up(key).filter(|value| self.spend(value.len()))
    }

    /// Iterates over the keys and values in a range. Value bytes are not charged as work.
    pub(super) fn range(
        &self,
        range: &KeyRange,
        is_reverse: bool,
    ) -> impl Iterator<Item = (&[u8], &[u8])> + use<'_, 'a> {
        let end = match range.end.is_empty() {
            true => Bound::Unbounded,
            false => Bound::Excluded((&range.end[..]).max(&range.start[..])),
        };
        let changed = self.changes.range::<[u8], _>((Bound::Included(&range.start[..]), end));
        let changed =
            directed(changed, is_reverse).map(|(key, value)| (&key[..], value.as_deref()));
        let stored =
            directed(self.store.range(range), is_reverse).map(|it| (it.key(), Some(it.value())));
        let all = merged(changed, stored, is_reverse)
            .take_while(move |(key, _)| self.spend(STEP + key.len()));
        all.filter_map(|(key, value)| Some((key, value?)))
    }

    pub(super) fn put(&mut self, key: Bytes, value: Bytes) {
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            self.fail("ERR a key has 1 to 4000 bytes, a field or a member at most 4000".into());
        } else if value.len() > VALUE_BYTES_MAX {
            self.fail(TOO_LONG);
        }
        self.written += cost(key.len(), value.len());
        self.spend(value.len());
        self.change(key, Some(value));
    }

    /// Deletes a key. Returns whether it existed.
    pub(super) fn remove(&mut self, key: Bytes) -> bool {
        self.has(&key).then(|| self.change(key, None)).is_some()
    }

    pub(super) fn is_mirrored(&self, key: &Bytes) -> bool {
        self.has_mirrors && mirrors::check(self.store, std::iter::once(key)).is_err()
    }

    fn change(&mut self, key: Bytes, value: Option<Bytes>) {
        if self.is_mirrored(&key) {
            self.fail(
                "READONLY the key is a mirror of one in another cluster: write it there".into(),
            );
        }
        if self.spend(CHANGE + key.len()) {
            let before = self.changes.insert(key.clone(), value);
            self.undo.push((key, before));
        }
    }

    /// A savepoint for [`roll_back`](Self::roll_back): the number of changes so far.
    pub(super) fn mark(&self) -> usize {
        self.undo.len()
    }

    pub(super) fn roll_back(&mut self, mark: usize) {
        for (key, before) in self.undo.drain(mark..).rev() {
            match before {
                Some(before) => self.changes.insert(key, before),
                None => self.changes.remove(&key),
            };
        }
    }

    pub(super) fn into_changes(self) -> Changes {
        self.changes
    }
}

fn directed<T>(
    mut items: impl DoubleEndedIterator<Item = T>,
    is_reverse: bool,
) -> impl Iterator<Item = T> {
    std::iter::from_fn(move || if is_reverse { items.next_back() } else { items.next() })
}

/// Merges two sorted sequences. For equal keys, `upper` wins.
pub(super) fn merged<'k, T>(
    upper: impl Iterator<Item = (&'k [u8], T)>,
    lower: impl Iterator<Item = (&'k [u8], T)>,
    is_reverse: bool,
) -> impl Iterator<Item = (&'k [u8], T)> {
    let (mut upper, mut lower) = (upper.peekable(), lower.peekable());
    std::iter::from_fn(move || {
        let Some(&(next, _)) = upper.peek() else { return lower.next() };
        lower.next_if(|(key, _)| *key == next);
        lower.next_if(|(key, _)| (*key < next) != is_reverse).or_else(|| upper.next())
    })
}
