//! Shell: Finds the tombstones that a compacted source dropped before they were copied.
//!
//! The copy then has a value for a key of which the source has no record. Each dropped tombstone
//! left an unused offset in the source, so the copy gets a new tombstone at such an offset, and its
//! readers see the key end.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use bytes::Bytes;
use zmesh_protocol::headers::Headers;

use crate::log::{Error, Record, Stored, Topic, TopicView};
use crate::mirror::{What, target};

/// The most keys of the copy that one comparison holds in memory.
const KEYS_MAX: usize = 1 << 22;

/// The tombstones that the copy needs among the source's offsets below `until`.
#[derive(Debug, Default)]
pub(super) struct Tombstones {
    pub(super) until: u64,
    /// The keys whose tombstones are gone.
    dropped: Vec<Bytes>,
    /// The tombstones that the source still had, and may drop while the mirror catches up.
    pending: BTreeMap<u64, Bytes>,
}

impl Tombstones {
    /// Compares the keys of a copy that ends at `next` with those of its source.
    pub(super) async fn find(
        source: &Topic,
        view: &TopicView,
        copy: &Topic,
        next: u64,
    ) -> Result<Self, Error> {
        let mut found = Self { until: view.next, ..Self::default() };
        if view.options.compaction.is_none() {
            return Ok(found);
        }
        let what = What::Topic(copy.name().to_owned());
        // Records below the source's first offset were removed by retention, not by a tombstone.
        let mut alive = HashMap::new();
        let mut pages = target::RecordPages::new(copy, view.first..next);
        let mut is_partial = false;
        while let Some(page) = pages.next().await? {
            for (offset, key, is_tombstone) in keyed(&page.records) {
                if is_tombstone {
                    alive.remove(key);
                } else if alive.len() < KEYS_MAX || alive.contains_key(key) {
                    alive.insert(Bytes::copy_from_slice(key), offset);
                } else {
                    is_partial = true;
                }
            }
        }
        let mut pages = target::RecordPages::new(source, view.first..view.next);
        let mut first = 0;
        while let Some(page) = pages.next().await? {
            first = page.first;
            for (offset, key, is_tombstone) in keyed(&page.records) {
                alive.remove(key);
                if is_tombstone && offset >= next {
                    found.pending.insert(offset, Bytes::copy_from_slice(key));
                }
            }
        }
        // Compaction may have removed a key's value because a newer record was appended during the
        // scan, so a key with such a record is still alive.
        let mut later = target::RecordPages::new(source, view.next..u64::MAX);
        while let Some(page) = later.next().await?.filter(|_| !alive.is_empty()) {
            keyed(&page.records).for_each(|(_, key, _)| _ = alive.remove(key));
            later.end_at(page.end);
        }
        found.dropped = alive.into_iter().filter(|(_, at)| *at >= first).map(|it| it.0).collect();
        found.dropped.sort_unstable();
        if let Some(key) = found.dropped.first() {
            let keys = found.dropped.len();
            let example = String::from_utf8_lossy(key);
            tracing::warn!(
                %what, keys, %example,
                "the source dropped tombstones before they were copied; deleting their keys"
            );
        }
        if is_partial {
            tracing::warn!(
                %what, checked = KEYS_MAX,
                "too many keys to check for missed tombstones; deleted keys may remain in the copy"
            );
        }
        Ok(found)
    }

    /// Returns the next tombstone for a range of offsets that the source has no records at, and
    /// moves the start of the range past it.
    pub(super) fn fill(
        &mut self,
        gap: &mut Range<u64>,
        timestamp: u64,
    ) -> Option<(Stored, Headers)> {
        if gap.is_empty() {
            return None;
        }
        let (offset, key) = match self.pending.remove(&gap.start).or_else(|| self.dropped.pop()) {
            Some(key) => (gap.start, key),
            None => self.pending.range(gap.clone()).next().map(|(at, key)| (*at, key.clone()))?,
        };
        gap.start = offset + 1;
        let record = Record::with_key(key, Bytes::new());
        Some((Stored { offset, timestamp, record }, Headers::new()))
    }
}

/// The offset and key of each record that has a key, and whether it is a tombstone.
fn keyed(records: &[Stored]) -> impl Iterator<Item = (u64, &Bytes, bool)> {
    records.iter().filter_map(|it| Some((it.offset, it.key()?, it.value().is_empty())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_tombstones_keep_their_offsets_and_dropped_ones_take_the_others() {
        let pending = [(3, "copied"), (5, "p"), (9, "q")].map(|(at, key)| (at, key.into())).into();
        let mut tombstones =
            Tombstones { until: 20, dropped: vec!["b".into(), "a".into()], pending };
        let mut fill = |mut gap: Range<u64>| {
            let filled = std::iter::from_fn(|| tombstones.fill(&mut gap, 0));
            filled.map(|(it, _)| (it.offset, it.record.key.unwrap())).collect::<Vec<_>>()
        };
        assert_eq!(fill(4..6), [(4, "a".into()), (5, "p".into())]);
        assert_eq!(fill(7..12), [(7, "b".into()), (9, "q".into())]);
        assert_eq!(fill(13..20), []);
    }
}
