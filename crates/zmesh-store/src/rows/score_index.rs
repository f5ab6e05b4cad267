//! The entries that order the members of all sorted sets by score.
//!
//! An entry is a [row](super::layout) without a value, and each new score replaces one by another.
//! From feature level 5 on, entries have no versions and are only here, which saves most of their
//! memory and work. The history still has their changes, so that dumps and mirrors of every release
//! read them as rows.
//!
//! Pure. Invariant: the index also has every entry that an earlier level has stored as a row.

use super::key::Key;
use super::layout::{ELEMENTS, PART_START, SCORE_OVERHEAD, is_score_row};
use super::version::Version;
use crate::cow::Map;
use crate::kv::command::KeyRange;

/// The names of the entries. Clones share unchanged ones.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScoreIndex {
    pub(crate) entries: Map<Key, ()>,
    /// How many of them have versions.
    pub(crate) versioned: usize,
}

impl ScoreIndex {
    pub(crate) fn contains(&self, row: &[u8]) -> bool {
        is_score_row(row) && self.entries.get(row).is_some()
    }

    /// Adds or removes an entry, and returns its name unless that changes nothing.
    pub(crate) fn set(&mut self, row: &[u8], exists: bool) -> Option<Key> {
        if !exists {
            return self.entries.remove(row).map(|(name, ())| name);
        }
        let mut added = None;
        self.entries.upsert(row, |found| {
            found.is_none().then(|| (added.insert(Key::new(row)).clone(), ()))
        });
        added
    }

    /// Follows a row that gets a new version.
    pub(crate) fn replaced(&mut self, before: Option<&Version>, after: &Version) {
        if !is_score_row(after.key()) {
            return;
        }
        self.versioned -= usize::from(before.is_some());
        if after.is_clear() {
            self.entries.remove(after.key());
        } else {
            self.versioned += 1;
            self.entries.insert(after.key.clone(), ());
        }
    }

    pub(crate) fn range(
        &self,
        range: &KeyRange,
    ) -> impl DoubleEndedIterator<Item = &Key> + use<'_> {
        let has_any = !self.entries.is_empty() && may_have_scores(range);
        let entries = has_any.then(|| self.entries.range::<[u8]>(super::key::bounds(range)));
        entries.into_iter().flatten().map(|(name, ())| name)
    }
}

/// What an entry without versions counts towards the quota.
pub(crate) fn charge(row: &[u8]) -> u64 {
    (row.len() + SCORE_OVERHEAD) as u64
}

/// Whether a range may include an entry.
pub(crate) fn may_have_scores(range: &KeyRange) -> bool {
    let [start, end] = [&range.start, &range.end].map(|it| it.split_at_checked(PART_START));
    match start.zip(end) {
        Some(((id, start), (other, end))) if id == other => {
            id.starts_with(ELEMENTS) && start < b"t".as_slice() && end > b"s".as_slice()
        }
        Some(_) | None => {
            (range.start < ELEMENTS || range.start.starts_with(ELEMENTS))
                && (range.end.is_empty() || range.end > ELEMENTS)
        }
    }
}
