//! Batches the source's changes into transactions on the target.
//!
//! The changes of one revision stay together if they fit in one transaction. While the mirror lags,
//! several revisions are merged, and only the last value of each key is written.
//!
//! Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use uuid::Uuid;

use super::revisions::key_of;
use crate::kv::{Entry, Event, OPERATIONS_MAX, Operation, Revision};

/// The maximum number of keys per step. The transaction also holds their revisions, the checkpoint
/// and a condition.
const KEYS_MAX: usize = (OPERATIONS_MAX - 8) / 2;
/// The maximum size of a step, unless a single value is larger.
const BYTES_MAX: usize = 512 << 10;

/// Changes that are written in one transaction.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Step {
    /// All changes up to this revision are in this step or an earlier one.
    pub(super) up_to: u64,
    changes: BTreeMap<Bytes, Option<Entry>>,
    bytes: usize,
}

impl Step {
    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns whether this many more keys and bytes fit. Callers let an empty step accept any
    /// single change.
    fn fits(&self, keys: usize, bytes: usize) -> bool {
        self.changes.len() + keys <= KEYS_MAX && self.bytes + bytes <= BYTES_MAX
    }

    /// Adds a change. If the step was full, starts a new one and returns the full one.
    pub(super) fn add(&mut self, key: Bytes, entry: Option<Entry>) -> Option<Self> {
        let bytes = size(&key, entry.as_ref());
        let is_full = !self.is_empty() && !self.fits(1, bytes);
        let before = is_full.then(|| {
            let next = Self { up_to: self.up_to, ..Self::default() };
            std::mem::replace(self, next)
        });
        self.bytes += bytes;
        self.changes.insert(key, entry);
        before
    }

    /// Returns the target's operations for changes from the cluster `source`.
    pub(super) fn operations(self, source: Option<Uuid>) -> impl Iterator<Item = Operation> {
        let write = |(key, value): (Bytes, Option<Bytes>)| match value {
            Some(value) => Operation::set(key, value),
            None => Operation::clear(key),
        };
        self.changes.into_iter().flat_map(move |(key, entry)| {
            let revision =
                entry.as_ref().map(|it| Revision { cluster: source, number: it.revision });
            let revision_entry =
                key_of(&key).map(|key| (key, revision.map(|it| it.to_string().into())));
            revision_entry.into_iter().chain([(key, entry.map(|entry| entry.value))]).map(write)
        })
    }
}

/// Splits `events` into steps. The events must follow the revision `from` and contain only whole
/// revisions.
pub(super) fn steps(from: u64, events: &[Event]) -> Vec<Step> {
    let mut step = Step { up_to: from, ..Step::default() };
    let mut steps = Vec::new();
    for together in events.chunk_by(|one, next| one.revision == next.revision) {
        let bytes = together.iter().map(|event| size(&event.key, event.entry.as_ref())).sum();
        if !step.is_empty() && !step.fits(together.len(), bytes) {
            let next = Step { up_to: step.up_to, ..Step::default() };
            steps.push(std::mem::replace(&mut step, next));
        }
        for event in together {
            steps.extend(step.add(event.key.clone(), event.entry.clone()));
        }
        step.up_to = together[0].revision;
    }
    steps.extend(Some(step).filter(|step| !step.is_empty()));
    steps
}

fn size(key: &Bytes, entry: Option<&Entry>) -> usize {
    2 * key.len() + entry.map_or(0, |entry| entry.value.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn event(revision: u64, key: u8, value: Option<usize>) -> Event {
        let key = Bytes::from(vec![key]);
        let entry = value.map(|bytes| Entry {
            key: key.clone(),
            value: vec![b'v'; bytes].into(),
            revision,
            created: revision,
            version: 1,
            lease: None,
        });
        Event { revision, key, entry, previous: None }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(zmesh_base::tier::scale(32, 256)))]

        /// After every step the target has a state that the source once had, unless a revision was
        /// too large for one step.
        #[test]
        fn steps_lead_from_revision_to_revision(
            changes in prop::collection::vec((0..3_u64, any::<u8>(), prop::option::of(0..40_000_usize)), 1..400),
        ) {
            let mut revision = 10;
            let events: Vec<_> = changes.into_iter().map(|(more, key, value)| {
                revision += more;
                event(revision, key, value)
            }).collect();
            let mut state = BTreeMap::new();
            let (mut seen, mut last) = (events.iter(), 9);
            let mut source = BTreeMap::new();
            for step in steps(9, &events) {
                prop_assert!(step.changes.len() <= KEYS_MAX && step.up_to >= last);
                let is_whole = step.up_to > last;
                last = step.up_to;
                state.extend(step.changes);
                if is_whole {
                    while let Some(event) = seen.as_slice().first().filter(|it| it.revision <= last) {
                        source.insert(event.key.clone(), event.entry.clone());
                        seen.next();
                    }
                    prop_assert_eq!(&state, &source);
                }
            }
            prop_assert_eq!(last, revision, "changes are missing");
        }
    }

    #[test]
    fn transaction_stays_whole_while_it_fits() {
        let many = |revision| (0..50).map(move |key| event(revision, key, Some(1)));
        let two = steps(0, &many(1).chain(many(2)).collect::<Vec<_>>());
        assert_eq!(
            two.iter().map(|step| (step.up_to, step.changes.len())).collect::<Vec<_>>(),
            [(1, 50), (2, 50)]
        );
        let large = (0..128).map(|key| event(7, key, None)).collect::<Vec<_>>();
        let parts = steps(3, &large);
        assert_eq!(
            parts.iter().map(|step| step.up_to).collect::<Vec<_>>(),
            [3, 3, 7],
            "the position advanced too early"
        );
    }
}
