//! All current rows of the store: those with versions, and the entries of the score index.
//!
//! Pure. Invariant: an entry that has versions keeps them until it is deleted.

use super::KeyStore;
use crate::cow::Map;
use crate::history::{HistoryEvent, LatestChange};
use crate::kv::command::KeyRange;
use crate::rows::key::Key;
use crate::rows::layout::is_score_row;
use crate::rows::merge::{directed, merged};
use crate::rows::score_index;
use crate::rows::score_index::may_have_scores;
use crate::rows::version::Version;

/// Sorted rows, each of which has a position.
#[derive(Clone, Copy)]
pub(crate) enum RowOrder<'a> {
    Scores(&'a Map<Key, ()>),
    Versioned(&'a Map<Key, LatestChange>),
}

impl<'a> RowOrder<'a> {
    /// The position of a row. The error is where a missing row would be.
    pub(crate) fn position(self, row: &[u8]) -> Result<usize, usize> {
        match self {
            Self::Scores(rows) => rows.position(row),
            Self::Versioned(rows) => rows.position(row),
        }
    }

    pub(crate) fn nth(self, position: usize) -> Option<&'a [u8]> {
        match self {
            Self::Scores(rows) => rows.nth(position).map(|(row, _)| row.bytes()),
            Self::Versioned(rows) => rows.nth(position).map(|(row, _)| row.bytes()),
        }
    }
}

impl KeyStore {
    #[inline]
    pub(crate) fn value(&self, row: &[u8]) -> Option<&[u8]> {
        self.get(row).map(Version::value).or_else(|| self.scores.contains(row).then_some(&[]))
    }

    /// What a row counts towards the quota, or 0 if it is missing.
    pub(crate) fn charge_of(&self, row: &[u8]) -> u64 {
        match self.get(row) {
            Some(version) => version.charge(),
            None if self.scores.contains(row) => score_index::charge(row),
            None => 0,
        }
    }

    /// The names and values in a range.
    pub(crate) fn rows(
        &self,
        range: &KeyRange,
        is_reverse: bool,
    ) -> impl Iterator<Item = (&[u8], &[u8])> + use<'_> {
        let versioned = directed(self.range(range), is_reverse).map(|it| (it.key(), it.value()));
        let scores = directed(self.scores.range(range), is_reverse).map(|it| (it.bytes(), &[][..]));
        merged(versioned, scores, is_reverse)
    }

    /// The order that has all elements of the same collection and kind as this one.
    pub(crate) fn order_of(&self, row: &[u8]) -> RowOrder<'_> {
        if is_score_row(row) {
            RowOrder::Scores(&self.scores.entries)
        } else {
            RowOrder::Versioned(&self.live)
        }
    }

    /// The entries of the score index that have no versions, in order.
    pub(crate) fn unversioned(&self) -> impl Iterator<Item = &[u8]> {
        let entries = self.scores.entries.iter().map(|(row, ())| row.bytes());
        entries.filter(|row| !self.has_versioned_score(row))
    }

    /// Sets or removes a current row without any history or accounting, in a scratch copy.
    pub(crate) fn overwrite(&mut self, row: &[u8], value: Option<&[u8]>) {
        match value {
            None => drop((self.live.remove(row), self.scores.set(row, false))),
            Some(_) if is_score_row(row) => drop(self.scores.set(row, true)),
            Some(value) => self.give(Version::first(Key::new(row), value, 1), false),
        }
    }

    /// A clone in which the first `count` entries that the score index had in these ranges at a
    /// readable revision are rows with a version. There is none if the store itself will do.
    pub(crate) fn with_score_rows(
        &self,
        ranges: &[KeyRange],
        is_reverse: bool,
        count: usize,
        revision: u64,
    ) -> Option<Self> {
        let mut scores = ranges.iter().any(may_have_scores).then(|| self.scores.clone())?;
        for event in self.events.newest().take_while(|event| event.revision() > revision) {
            if is_score_row(event.key()) {
                scores.set(event.key(), event.has_existed());
            }
        }
        let rows = directed(ranges.iter(), is_reverse)
            .flat_map(|range| directed(scores.range(range), is_reverse));
        let mut store = None;
        for row in rows.take(count).filter(|row| self.get_at(row.bytes(), revision).is_none()) {
            let store = store.get_or_insert_with(|| self.clone());
            store.cleared.remove(row.bytes());
            store.give(Version::first(row.clone(), &[], 1), false);
        }
        store
    }

    /// Whether a change of a row is made only in the score index.
    #[inline]
    pub(super) fn is_unversioned(&self, row: &[u8], is_compact: bool) -> bool {
        is_score_row(row)
            && (is_compact || self.scores.contains(row))
            && !self.has_versioned_score(row)
    }

    /// Adds or removes an entry without versions. Returns the change, unless there is none.
    pub(super) fn change_unversioned(
        &mut self,
        row: &[u8],
        exists: bool,
        revision: u64,
    ) -> Option<HistoryEvent> {
        let name = self.scores.set(row, exists)?;
        if exists {
            self.live_bytes += score_index::charge(row);
        } else {
            self.live_bytes -= score_index::charge(row);
        }
        Some(HistoryEvent::unversioned(name, exists, revision))
    }

    /// Restores an entry from a snapshot. Returns false if it exists.
    pub(crate) fn restore_unversioned(&mut self, row: Key) -> bool {
        self.live_bytes += score_index::charge(row.bytes());
        self.scores.entries.insert(row, ()).is_none()
    }

    fn has_versioned_score(&self, row: &[u8]) -> bool {
        self.scores.versioned > 0 && self.get(row).is_some()
    }
}
