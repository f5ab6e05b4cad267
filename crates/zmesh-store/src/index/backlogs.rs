//! The size of each lane of the outbox, derived from its rows.
//!
//! Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_protocol::access::Ranges;

use crate::KvMachine;
use crate::kv::command::outbox::{Backlog, Lane, LaneEntry};
use crate::rows::outbox::{DELAYED, entry_of, entry_rows, number};
use crate::rows::version::Version;

/// The bytes of records that may be on their way to the log without counting against a quota, so
/// that a burst of writes is not refused while the relay keeps up.
const IN_TRANSIT_BYTES: u64 = 1 << 20;

/// The lanes that have entries.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Backlogs(BTreeMap<Lane, LaneSize>);

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct LaneSize {
    /// Records or acknowledgements.
    count: u64,
    bytes: u64,
    /// The revision of the last entry. Entries are removed from the front, so it never decreases.
    revision: u64,
}

impl Backlogs {
    /// The size of all entries.
    pub(crate) fn bytes(&self) -> u64 {
        self.0.values().map(|size| size.bytes).sum()
    }

    /// Updates the sizes when a row is written or deleted.
    pub(crate) fn replaced(
        &mut self,
        name: &[u8],
        before: Option<&Version>,
        after: Option<&Version>,
    ) {
        let Some((lane, _)) = entry_of(name) else { return };
        let size = self.0.entry(lane.clone()).or_default();
        if let Some(row) = before {
            size.count -= LaneEntry::count(row.value());
            size.bytes -= row.cost();
        }
        if let Some(row) = after {
            size.count += LaneEntry::count(row.value());
            size.bytes += row.cost();
            size.revision = size.revision.max(row.revision);
        }
        if size.bytes == 0 {
            self.0.remove(&lane);
        }
    }

    pub(crate) fn has(&self, lane: &Lane) -> bool {
        self.0.contains_key(lane)
    }
}

impl KvMachine {
    /// Whether any topic got work after a revision. This runs for every batch of commands.
    pub(crate) fn has_backlog_after(&self, revision: u64) -> bool {
        self.topics_after(revision).next().is_some()
    }

    /// Whether this replica has reached a revision, and no record up to it waits for a topic.
    pub(crate) fn has_relayed(&self, topic: &Bytes, revision: u64) -> bool {
        let first = self.store.range(&entry_rows(&Lane::records(topic.clone()), 0)).next();
        self.revision() >= revision && first.is_none_or(|row| row.revision > revision)
    }

    /// The backlogs of the topics that got work after a revision, sorted by name.
    pub(crate) fn backlogs(&self, after: u64) -> Vec<Backlog> {
        let mut topics = Vec::from_iter(self.topics_after(after));
        topics.sort_unstable();
        topics.dedup();
        topics.into_iter().map(|topic| self.backlog(topic)).collect()
    }

    /// The bytes of the records for `topics` that count against a quota.
    pub(crate) fn overdue_bytes(&self, topics: &Ranges) -> u64 {
        let mut blocked = 0;
        let mut in_transit = 0_u64;
        let lanes = self.index.backlogs.0.iter();
        for (lane, size) in lanes.filter(|(it, _)| !it.is_acks && topics.contains(&it.topic)) {
            match self.blocked(lane) {
                Some(_) => blocked += size.bytes,
                None => in_transit += size.bytes,
            }
        }
        let delayed = self.index.delayed.iter().filter(|(topic, ..)| topics.contains(topic));
        blocked += delayed.map(|(.., bytes)| bytes).sum::<u64>();
        blocked + in_transit.saturating_sub(IN_TRANSIT_BYTES)
    }

    fn topics_after(&self, revision: u64) -> impl Iterator<Item = &[u8]> {
        let lanes = self.index.backlogs.0.iter().filter(move |(_, size)| size.revision > revision);
        lanes.map(|(lane, _)| &lane.topic[..]).chain(self.index.feeds.copying_after(revision))
    }

    fn backlog(&self, topic: &[u8]) -> Backlog {
        let lanes =
            [false, true].map(|is_acks| Lane { topic: Bytes::copy_from_slice(topic), is_acks });
        let [records, acks] =
            lanes.each_ref().map(|it| self.index.backlogs.0.get(it).copied().unwrap_or_default());
        let firsts = lanes.iter().filter_map(|lane| self.store.range(&entry_rows(lane, 0)).next());
        Backlog {
            topic: String::from_utf8_lossy(topic).into_owned(),
            records: records.count,
            acks: acks.count,
            bytes: records.bytes + acks.bytes,
            oldest_ms: firsts.map(|row| number(row.value().get(..8))).min().unwrap_or(0),
            is_copying: self.index.feeds.copying(topic).is_some(),
            blocked: lanes.iter().find_map(|lane| self.blocked(lane)),
        }
    }
}

/// The number and the size of the delayed records of each topic, derived from their rows.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct DelayedSizes(BTreeMap<Bytes, (u64, u64)>);

impl DelayedSizes {
    /// Updates the sizes when a row is written or deleted.
    pub(crate) fn replaced(
        &mut self,
        name: &[u8],
        before: Option<&Version>,
        after: Option<&Version>,
    ) {
        for (row, is_added) in [(before, false), (after, true)] {
            let Some(row) = row.filter(|_| name.starts_with(DELAYED)) else { continue };
            let topic = Bytes::copy_from_slice(topic_of(row.value()));
            let (count, bytes) = self.0.remove(&topic).unwrap_or_default();
            let change = if is_added { u64::saturating_add } else { u64::saturating_sub };
            let size = (change(count, LaneEntry::count(row.value())), change(bytes, row.cost()));
            self.0.extend((size.1 > 0).then_some((topic, size)));
        }
    }

    /// Each topic with the number and the size of its records.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Bytes, u64, u64)> {
        self.0.iter().map(|(topic, (count, bytes))| (topic, *count, *bytes))
    }
}

/// The topic of an encoded entry, which follows its time and its kind.
pub(crate) fn topic_of(entry: &[u8]) -> &[u8] {
    let name = entry.get(size_of::<u64>() + 1..).and_then(<[u8]>::split_first);
    name.and_then(|(length, rest)| rest.get(..usize::from(*length))).unwrap_or_default()
}
