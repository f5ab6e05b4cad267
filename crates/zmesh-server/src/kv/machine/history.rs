//! The changes of the store in order, each with the version that it replaced.
//!
//! A change also knows how far back the previous change of the same key is. So the versions of a key are a
//! chain from the present one back, and the oldest change can simply be dropped. A chain may be as long as
//! the history; to find old versions faster, the first change of a key in each [`BLOCK`] of changes also
//! links to the previous such change of the key.
//!
//! Images that are being written share the history, as they share the keys.
//!
//! Pure. Invariants: changes are sorted by revision, and those of one revision by key; a key has at most one
//! change in each revision.

use std::hint::black_box;
use std::iter::{once, successors};

use super::version::Version;
use crate::cow::Queue;

/// Changes of which the first of each key is marked.
const BLOCK: u64 = 1_024;

/// Old changes whose versions are loaded into the processor's cache together, before they are forgotten.
const PREFETCHED: usize = 32;

/// A change that is remembered.
#[derive(Clone, Debug)]
pub(super) struct Event {
    pub(super) now: Version,
    /// What the key had before, or that it had been cleared.
    before: Option<Version>,
    /// Changes since the last one of the same key; 0 if there was none.
    previous: u32,
    /// Of a change that is marked, changes since the last one of the same key that was; else 0.
    mark: u32,
}

impl Event {
    pub(super) fn revision(&self) -> u64 {
        self.now.revision
    }

    pub(super) fn key(&self) -> &[u8] {
        self.now.key()
    }

    /// The value that the change replaced.
    pub(super) fn replaced(&self) -> Option<&Version> {
        self.before.as_ref().filter(|before| !before.is_clear())
    }
}

/// The last version of a key, and where its history begins. Changes have numbers, from 1.
#[derive(Clone, Debug)]
pub(super) struct Latest {
    pub(super) version: Version,
    /// The change that made it, if that was ever remembered; else 0.
    number: u64,
    /// The last change that is marked; 0 for none.
    mark: u64,
}

impl Latest {
    /// A version that was not made by a remembered change.
    pub(super) fn given(version: Version) -> Self {
        Self { version, number: 0, mark: 0 }
    }

    /// The first version that is known, and the change that makes it.
    pub(super) fn first(version: Version, number: u64) -> (Self, Event) {
        let event = Event { now: version.clone(), before: None, previous: 0, mark: 0 };
        (Self { version, number, mark: 0 }, event)
    }

    /// Takes the next version.
    pub(super) fn change(&mut self, now: Version, number: u64) -> Event {
        let before = Some(std::mem::replace(&mut self.version, now.clone()));
        let previous = distance(std::mem::replace(&mut self.number, number), number);
        let mark = match number / BLOCK == self.mark / BLOCK {
            true => 0,
            false => distance(std::mem::replace(&mut self.mark, number), number),
        };
        Event { now, before, previous, mark }
    }
}

/// How far back a change is; 0 if there is none, or if it is too far back.
fn distance(from: u64, to: u64) -> u32 {
    if from == 0 { 0 } else { u32::try_from(to - from).unwrap_or(0) }
}

/// See the module.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    events: Queue<Event>,
    /// Changes that were before them.
    forgotten: u64,
}

impl History {
    pub(super) fn len(&self) -> usize {
        self.events.len()
    }

    /// The number of the next change.
    pub(super) fn next(&self) -> u64 {
        self.forgotten + self.events.len() as u64 + 1
    }

    pub(super) fn push(&mut self, event: Event) {
        self.events.push_back(event);
    }

    pub(super) fn oldest(&self) -> Option<&Event> {
        self.events.get(0)
    }

    /// Forgets the oldest change, if it is not after a revision.
    pub(super) fn forget(&mut self, revision: u64) -> Option<Event> {
        self.oldest().filter(|event| event.revision() <= revision)?;
        if self.forgotten.is_multiple_of(PREFETCHED as u64) {
            for event in self.events.range(0..PREFETCHED) {
                black_box((event.revision(), event.before.as_ref().map(|before| before.version)));
            }
        }
        self.forgotten += 1;
        self.events.pop_front()
    }

    /// A change by its place among those that are remembered.
    pub(super) fn get(&self, place: usize) -> Option<&Event> {
        self.events.get(place)
    }

    /// Changes from one place to before another, both within the length.
    pub(super) fn range(
        &self,
        start: usize,
        end: usize,
    ) -> impl DoubleEndedIterator<Item = &Event> {
        self.events.range(start..end)
    }

    /// From the newest back.
    pub(super) fn newest(&self) -> impl Iterator<Item = &Event> {
        self.events.iter().rev()
    }

    /// The place of the first change that is not before a revision.
    pub(super) fn place(&self, revision: u64) -> usize {
        self.events.partition_point(|event| event.revision() < revision)
    }

    /// The newest version up to a revision, which may be a clearing.
    pub(super) fn at<'a>(&'a self, latest: &'a Latest, revision: u64) -> Option<&'a Version> {
        if latest.version.revision <= revision {
            return Some(&latest.version);
        }
        let nearest = self.heads(latest, revision).last()?;
        self.back_from(nearest, revision).last()?.1.before.as_ref()
    }

    /// The chains of all keys, for going through all versions.
    pub(super) fn chains(&self) -> Chains<'_> {
        let links = self.events.iter().map(|event| (event.previous, event.before.as_ref()));
        Chains { links: links.collect(), forgotten: self.forgotten }
    }

    /// The versions after a revision that are known, the oldest first; it looks at no more of them than
    /// are taken, and at those around.
    pub(super) fn versions<'a>(
        &'a self,
        latest: &'a Latest,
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

    /// The last change of a key, and those that are marked, back to a revision.
    fn heads(&self, latest: &Latest, after: u64) -> impl Iterator<Item = u64> {
        let marks = successors(Some(latest.mark), |mark| {
            Some(mark - u64::from(self.numbered(*mark)?.mark)).filter(|before| before < mark)
        });
        let is_after = move |number: &u64| {
            self.numbered(*number).is_some_and(|event| event.revision() > after)
        };
        once(latest.number).chain(marks).take_while(is_after)
    }

    /// A change and those of the same key before it, with their numbers, back to a revision.
    fn back_from(&self, number: u64, after: u64) -> impl Iterator<Item = (u64, &Event)> {
        let find = move |number: u64| {
            let event = self.numbered(number).filter(|event| event.revision() > after)?;
            Some((number, event))
        };
        successors(find(number), move |(number, event)| match event.previous {
            0 => None,
            previous => find(number - u64::from(previous)),
        })
    }

    fn numbered(&self, number: u64) -> Option<&Event> {
        self.get(usize::try_from(number.checked_sub(self.forgotten + 1)?).ok()?)
    }
}

/// Nothing but the chains, close together: they lead all over the history, and to look at each change on
/// the way would take several times as long.
pub(super) struct Chains<'a> {
    /// Of each change, how far back the last one of the same key is, and what it replaced.
    links: Vec<(u32, Option<&'a Version>)>,
    /// Changes that were before them.
    forgotten: u64,
}

impl<'a> Chains<'a> {
    /// Adds all versions of a key that are known, the newest first.
    pub(super) fn collect(&self, latest: &'a Latest, versions: &mut Vec<&'a Version>) {
        versions.push(&latest.version);
        let mut number = latest.number;
        while let Some((previous, before)) = self.link(number) {
            versions.extend(before);
            number = if previous == 0 { 0 } else { number - u64::from(previous) };
        }
    }

    fn link(&self, number: u64) -> Option<(u32, Option<&'a Version>)> {
        let place = number.checked_sub(self.forgotten + 1)?;
        self.links.get(usize::try_from(place).ok()?).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::super::key::Key;
    use super::super::version::Numbers;
    use super::*;

    fn set(key: &[u8], revision: u64) -> Version {
        let numbers = Numbers { revision, created: 1, version: revision, lease: 0 };
        Version::new(Key::new(key), b"value", numbers)
    }

    /// Two keys that change in turns, and what is known of the first.
    fn filled(changes: u64) -> (History, Latest) {
        let mut history = History::default();
        let mut keys = [b"a", b"b"].map(|key| Latest::given(set(key, 1)));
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
        let (image, before) = (history.clone(), latest.clone());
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
        // Whoever writes an image has all of it as it was.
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

    /// What was long ago is not as far away as there were changes since.
    #[test]
    fn marks_make_the_way_short() {
        let (history, latest) = filled(100_000);
        let heads: Vec<u64> = history.heads(&latest, 10).collect();
        assert!((90..100).contains(&heads.len()), "{} for 50,000 changes", heads.len());
        let steps = history.back_from(*heads.last().unwrap(), 10).count() as u64;
        assert!(steps <= BLOCK, "{steps} steps");
    }

    #[test]
    fn changes_of_one_revision_are_told_apart() {
        let mut history = History::default();
        let mut keys: Vec<_> = (0..9).map(|key| Latest::given(set(&[key], 1))).collect();
        for revision in 2..5 {
            for latest in &mut keys {
                let now = set(latest.version.key(), revision);
                history.push(latest.change(now, history.next()));
            }
        }
        assert_eq!((history.place(2), history.place(3), history.place(9)), (0, 9, 27));
        for latest in &keys {
            let found = history.at(latest, 3).unwrap();
            assert_eq!((found.key(), found.revision), (latest.version.key(), 3));
        }
    }
}
