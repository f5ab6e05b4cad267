//! The store's change history, in order, with the version that each change replaced.
//!
//! Each change records the distance to the previous change of the same key. A key's versions thus
//! form a chain that leads backwards from the current version, and the oldest change can be dropped
//! without updating any link. A chain may be as long as the history, so lookups use shortcuts, as
//! in a skip list: a key's first change in each [`BLOCK`] is marked, and links to the key's
//! previous marked change.
//!
//! Like the keys, the history is shared copy-on-write with snapshots in progress.
//!
//! Pure. Invariants: changes are sorted by revision, and those of one revision by key; a key has at
//! most one change in each revision.

pub(crate) mod archive;
pub(crate) mod key_spans;

use std::hint::black_box;
use std::iter::{once, successors};

use crate::cow::Queue;
use crate::rows::key::Key;
use crate::rows::version::Version;

/// The number of changes per block. The first change of each key in a block is marked.
const BLOCK: u64 = 1_024;

/// How many old changes are prefetched into the CPU cache at a time before being dropped.
const PREFETCHED: usize = 32;

/// A change in the history.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct HistoryEvent {
    pub(crate) now: Version,
    /// The previous version, which may be a tombstone.
    before: Option<Version>,
    /// The distance to the previous change of the same key, or 0 if there is none.
    previous: u32,
    /// For a marked change, the distance to the key's previous marked change; otherwise 0.
    mark: u32,
    pub(crate) kind: ChangedRow,
}

/// What is known about the row that a change is of.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum ChangedRow {
    Ordinary,
    /// The [archive](archive) does not keep it. That only saves asking, and is not replicated.
    OfRedis,
    /// It is only in the [score index](crate::rows::score_index), so the change is in no chain.
    Unversioned,
}

impl HistoryEvent {
    /// A change that is in no chain.
    pub(crate) fn unlinked(now: Version, before: Option<Version>) -> Self {
        Self { now, before, previous: 0, mark: 0, kind: ChangedRow::Ordinary }
    }

    /// The change that adds or removes an entry without versions.
    pub(crate) fn unversioned(row: Key, exists: bool, revision: u64) -> Self {
        let now = if exists {
            Version::first(row, &[], revision)
        } else {
            Version::cleared(row, revision)
        };
        Self { kind: ChangedRow::Unversioned, ..Self::unlinked(now, None) }
    }

    pub(crate) fn is_unversioned(&self) -> bool {
        self.kind == ChangedRow::Unversioned
    }

    /// Whether the row existed before the change.
    pub(crate) fn has_existed(&self) -> bool {
        if self.is_unversioned() { self.now.is_clear() } else { self.replaced().is_some() }
    }

    pub(crate) fn revision(&self) -> u64 {
        self.now.revision
    }

    pub(crate) fn key(&self) -> &[u8] {
        self.now.key()
    }

    /// The value that the change replaced.
    pub(crate) fn replaced(&self) -> Option<&Version> {
        self.before.as_ref().filter(|before| !before.is_clear())
    }
}

/// A key's latest version and the heads of its history chains. Changes are numbered from 1.
#[derive(Clone, Debug)]
pub(crate) struct LatestChange {
    pub(crate) version: Version,
    /// The number of the change that created this version, or 0 if it was never in the history.
    number: u64,
    /// The distance to the last marked change, if any. That is in the same block.
    mark: Option<u16>,
    /// Whether the key is known to have no header, which saves looking for one.
    pub(crate) is_bare: bool,
}

impl LatestChange {
    /// Wraps a version whose change is not in the history.
    pub(crate) fn given(version: Version) -> Self {
        Self { version, number: 0, mark: None, is_bare: false }
    }

    /// Creates a key's first known version and the corresponding change.
    pub(crate) fn first(version: Version, number: u64) -> (Self, HistoryEvent) {
        let event = HistoryEvent::unlinked(version.clone(), None);
        (Self { number, ..Self::given(version) }, event)
    }

    /// Replaces the version and returns the change.
    pub(crate) fn change(&mut self, now: Version, number: u64) -> HistoryEvent {
        let before = Some(std::mem::replace(&mut self.version, now.clone()));
        let marked = self.marked();
        let previous = distance(std::mem::replace(&mut self.number, number), number);
        let is_marked = number / BLOCK != marked / BLOCK;
        self.mark = if is_marked { Some(0) } else { u16::try_from(number - marked).ok() };
        let mark = if is_marked { distance(marked, number) } else { 0 };
        HistoryEvent { now, before, previous, mark, kind: ChangedRow::Ordinary }
    }

    /// The number of the last marked change, or 0 for none.
    fn marked(&self) -> u64 {
        self.mark.map_or(0, |distance| self.number - u64::from(distance))
    }
}

/// The distance between two changes, or 0 if there is no earlier one or it is too far back.
fn distance(from: u64, to: u64) -> u32 {
    if from == 0 { 0 } else { u32::try_from(to - from).unwrap_or(0) }
}

/// The retained changes, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct RowHistory {
    events: Queue<HistoryEvent>,
    /// The number of changes already dropped.
    forgotten: u64,
}

impl RowHistory {
    pub(crate) fn len(&self) -> usize {
        self.events.len()
    }

    /// The number of the next change.
    pub(crate) fn next(&self) -> u64 {
        self.forgotten + self.events.len() as u64 + 1
    }

    pub(crate) fn push(&mut self, event: HistoryEvent) {
        self.events.push_back(event);
    }

    /// The previous change of the same key as the next one, if that is retained.
    pub(crate) fn before(&self, next: &HistoryEvent) -> Option<&HistoryEvent> {
        self.get(self.len().checked_sub(next.previous as usize)?)
    }

    pub(crate) fn oldest(&self) -> Option<&HistoryEvent> {
        self.events.get(0)
    }

    /// Drops and returns the oldest change if it is at or before `revision`.
    pub(crate) fn forget(&mut self, revision: u64) -> Option<HistoryEvent> {
        self.oldest().filter(|event| event.revision() <= revision)?;
        if self.forgotten.is_multiple_of(PREFETCHED as u64) {
            for event in self.events.range(0..PREFETCHED) {
                black_box((
                    event.revision(),
                    event.before.as_ref().map(|before| before.marked_version),
                ));
            }
        }
        self.forgotten += 1;
        self.events.pop_front()
    }

    /// The retained change at a zero-based position.
    pub(crate) fn get(&self, position: usize) -> Option<&HistoryEvent> {
        self.events.get(position)
    }

    /// The changes at positions `start..end`, which must be in bounds.
    pub(crate) fn range(
        &self,
        start: usize,
        end: usize,
    ) -> impl DoubleEndedIterator<Item = &HistoryEvent> {
        self.events.range(start..end)
    }

    /// Iterates from newest to oldest.
    pub(crate) fn newest(&self) -> impl Iterator<Item = &HistoryEvent> {
        self.events.iter().rev()
    }

    /// The position of the first change at or after `revision`.
    pub(crate) fn position_of(&self, revision: u64) -> usize {
        self.events.partition_point(|event| event.revision() < revision)
    }

    /// The changes of one revision, starting at a key.
    pub(crate) fn of_revision(
        &self,
        revision: u64,
        from: &[u8],
    ) -> impl Iterator<Item = &HistoryEvent> {
        let start = self.events.partition_point(|it| (it.revision(), it.key()) < (revision, from));
        self.range(start, self.len()).take_while(move |event| event.revision() == revision)
    }

    /// The newest version at or before `revision`, which may be a tombstone.
    pub(crate) fn at<'a>(&'a self, latest: &'a LatestChange, revision: u64) -> Option<&'a Version> {
        if latest.version.revision <= revision {
            return Some(&latest.version);
        }
        // Skip along the marks, then walk to the first change after the revision. The version
        // that it has replaced was current at the revision.
        let nearest = self.heads(latest, revision).last()?;
        self.back_from(nearest, revision).last()?.1.before.as_ref()
    }

    /// Copies the chain links of all keys, for iterating over every version.
    pub(crate) fn chains(&self) -> Chains<'_> {
        let links = self.events.iter().map(|event| (event.previous, event.before.as_ref()));
        Chains { links: links.collect(), forgotten: self.forgotten }
    }

    /// Iterates over a key's retained versions after a revision, oldest first. The iterator is
    /// lazy: it visits a block only when a version from that block is consumed.
    pub(crate) fn versions<'a>(
        &'a self,
        latest: &'a LatestChange,
        after: u64,
    ) -> impl Iterator<Item = &'a Version> {
        let heads: Vec<u64> = self.heads(latest, after).collect();
        let mut reached = 0;
        let before = heads.into_iter().rev().flat_map(move |head| {
            let stretch = self.back_from(head, after).take_while(|(number, _)| *number > reached);
            let stretch: Vec<_> = stretch.filter_map(|(_, it)| it.before.as_ref()).collect();
            reached = head;
            stretch.into_iter().rev()
        });
        before.chain(once(&latest.version)).filter(move |version| version.revision > after)
    }

    /// The numbers of a key's last change and of its marked changes after a revision, newest first.
    fn heads(&self, latest: &LatestChange, after: u64) -> impl Iterator<Item = u64> {
        let marks = successors(Some(latest.marked()), |mark| {
            Some(mark - u64::from(self.numbered(*mark)?.mark)).filter(|before| before < mark)
        });
        let is_after = move |number: &u64| {
            self.numbered(*number).is_some_and(|event| event.revision() > after)
        };
        once(latest.number).chain(marks).take_while(is_after)
    }

    /// Follows a key's chain backwards from change `number`, yielding the changes after a revision
    /// with their numbers.
    fn back_from(&self, number: u64, after: u64) -> impl Iterator<Item = (u64, &HistoryEvent)> {
        let find = move |number: u64| {
            let event = self.numbered(number).filter(|event| event.revision() > after)?;
            Some((number, event))
        };
        successors(find(number), move |(number, event)| match event.previous {
            0 => None,
            previous => find(number - u64::from(previous)),
        })
    }

    fn numbered(&self, number: u64) -> Option<&HistoryEvent> {
        self.get(usize::try_from(number.checked_sub(self.forgotten + 1)?).ok()?)
    }
}

/// A compact copy of the chain links. Chains jump across the whole history, so following them
/// through the changes themselves would be several times slower.
pub(crate) struct Chains<'a> {
    /// For each change, the distance to the key's previous change and the replaced version.
    links: Vec<(u32, Option<&'a Version>)>,
    /// The number of changes already dropped.
    forgotten: u64,
}

impl<'a> Chains<'a> {
    /// Appends all retained versions of a key, newest first.
    pub(crate) fn collect(&self, latest: &'a LatestChange, versions: &mut Vec<&'a Version>) {
        versions.push(&latest.version);
        let mut number = latest.number;
        while let Some((previous, before)) = self.link(number) {
            versions.extend(before);
            number = if previous == 0 { 0 } else { number - u64::from(previous) };
        }
    }

    fn link(&self, number: u64) -> Option<(u32, Option<&'a Version>)> {
        let position = number.checked_sub(self.forgotten + 1)?;
        self.links.get(usize::try_from(position).ok()?).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::version::VersionNumbers;

    fn set(key: &[u8], revision: u64) -> Version {
        let numbers = VersionNumbers { revision, created: 1, version: revision, lease: 0 };
        Version::new(Key::new(key), b"value", numbers)
    }

    /// A history of two alternately changing keys, and the latest version of the first.
    fn filled(changes: u64) -> (RowHistory, LatestChange) {
        let mut history = RowHistory::default();
        let mut keys = [b"a", b"b"].map(|key| LatestChange::given(set(key, 1)));
        for revision in 2..=changes {
            let latest = &mut keys[usize::from(revision % 2 == 1)];
            let now = set(latest.version.key(), revision);
            history.push(latest.change(now, history.next()));
        }
        let [first, _] = keys;
        (history, first)
    }

    #[test]
    fn every_version_is_found_however_long_ago() {
        let (mut history, latest) = filled(5_000);
        let image = history.clone();
        let before = latest.clone();
        for forgotten in [1, 2, 3, 128, 1_023, 1_024, 1_025, 2_048, 2_500, 4_998, 5_000] {
            while history.forget(forgotten).is_some() {}
            for revision in (forgotten..=5_000).step_by(7) {
                let expected = (revision / 2 * 2).max(1);
                let found = history.at(&latest, revision).map(|version| version.revision);
                assert_eq!(found, Some(expected), "at {revision}, {forgotten} forgotten");
            }
            for after in (forgotten..=5_000).step_by(611) {
                let found = history.versions(&latest, after).map(|version| version.revision);
                let expected = (after + 1..=5_000).filter(|revision| revision % 2 == 0);
                assert!(found.eq(expected), "after {after}, {forgotten} forgotten");
            }
        }
        // A snapshot in progress still sees the full history.
        let mut versions = Vec::new();
        image.chains().collect(&before, &mut versions);
        assert!(
            versions
                .iter()
                .rev()
                .map(|version| version.revision)
                .eq((0..=2_500).map(|n| (2 * n).max(1)))
        );
    }

    /// Finding an old version must take far fewer steps than there were changes since.
    #[test]
    fn marks_shorten_lookups() {
        let (history, latest) = filled(100_000);
        let heads: Vec<u64> = history.heads(&latest, 10).collect();
        assert!((90..100).contains(&heads.len()), "{} for 50,000 changes", heads.len());
        let steps = history.back_from(*heads.last().unwrap(), 10).count() as u64;
        assert!(steps <= BLOCK, "{steps} steps");
    }

    #[test]
    fn changes_of_one_revision_are_distinguished() {
        let mut history = RowHistory::default();
        let mut keys: Vec<_> = (0..9).map(|key| LatestChange::given(set(&[key], 1))).collect();
        for revision in 2..5 {
            for latest in &mut keys {
                let now = set(latest.version.key(), revision);
                history.push(latest.change(now, history.next()));
            }
        }
        assert_eq!(
            (history.position_of(2), history.position_of(3), history.position_of(9)),
            (0, 9, 27)
        );
        for latest in &keys {
            let found = history.at(latest, 3).unwrap();
            assert_eq!((found.key(), found.revision), (latest.version.key(), 3));
        }
    }
}
