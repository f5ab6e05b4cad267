//! The scans by which ordered consumer groups learn the keys of records that are already stored.
//!
//! The leader waits for a query, which reads the log and answers with a command, and proposes that.
//! Applying it reads nothing, so a replica that cannot read its log reaches the same state.
//!
//! Pure, except that the [`AppliedLog`] may read from disk.

use std::ops::Bound;

use bytes::Bytes;

use super::{LogMachine, scan};
use crate::codec::{Name, Row, Wire};
use crate::consumers::keys::{SCAN_RECORDS_MAX, ScannedKeys};
use crate::log::command::query::Read;
use crate::log::command::refusal::Refusal;
use crate::log::table::{self, LearnKeys, NextKeyScan};
use crate::replica::AppliedLog;
use crate::topic::TopicState;

/// The size of the records that one scan reads, because a query blocks the replica.
const SCAN_BYTES: u32 = 1024 * 1024;

/// The keys that the leader has read for one consumer group.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct KeyScan {
    #[wire(with = Name)]
    pub topic: Bytes,
    /// The id of the consumer group, which is unique in the Raft group.
    group: u64,
    ranges: Vec<ScannedKeys>,
}

impl KeyScan {
    /// Decodes `command` if it is a valid scan.
    pub fn peek(command: &Bytes) -> Option<Self> {
        Self::from_bytes(table::peek::<LearnKeys>(command)?.scan).ok()
    }

    /// The query for the scan after this one. Consumer groups take turns.
    pub fn next_query(&self) -> Bytes {
        let topic = self.topic.clone();
        let group = self.group;
        NextKeyScan { topic, group, ignored: Bytes::new() }.request().expect("the row has no check")
    }

    /// Whether the leader could read none of the records.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }
}

impl LogMachine {
    /// Answers a [`KeyScan::next_query`].
    pub(super) fn scan_keys(&self, last: &NextKeyScan, past: &dyn AppliedLog) -> Bytes {
        let after =
            self.key_scans.range::<Bytes, _>((Bound::Excluded(&last.topic), Bound::Unbounded));
        let others = after.chain(&self.key_scans).map(|name| (name, 0));
        let next =
            [(&last.topic, last.group)].into_iter().chain(others).find_map(|(name, after)| {
                let topic = self.topics.get(name)?;
                let later = topic.key_scans().filter(|(group, _)| *group > after);
                later
                    .min_by_key(|(group, _)| *group)
                    .map(|(group, from)| (name, topic, group, from))
            });
        let Some((name, topic, group, from)) = next else { return Bytes::new() };
        // A range that cannot be read is left out, so that the other one still makes progress.
        let ranges = from.filter_map(|from| read_keys(name, topic, from, past)).collect();
        let scan = KeyScan { topic: name.clone(), group, ranges }.to_bytes();
        LearnKeys { scan }.request().expect("the row has no check")
    }

    /// Applies a scan. It has no effect if the consumer group is gone or knows these keys.
    pub(super) fn learn_keys(&mut self, command: LearnKeys) -> Result<(), Refusal> {
        let scan = KeyScan::from_bytes(command.scan).map_err(|_| Refusal::Invalid)?;
        self.with(&scan.topic, |topic| {
            let bounds = topic.bounds();
            let counts_gaps = topic.counts_gaps();
            scan.ranges
                .iter()
                .for_each(|keys| topic.groups.learn(scan.group, bounds, keys, counts_gaps));
        })
    }

    /// Records whether a consumer group of this topic needs a scan. `name` is the stored name.
    pub(super) fn update_key_scans(&mut self, name: &Bytes) {
        if self.topics.get(name).is_some_and(|topic| topic.key_scans().next().is_some()) {
            self.key_scans.insert(name.clone())
        } else {
            self.key_scans.remove(name)
        };
    }
}

impl TopicState {
    /// The consumer groups that need a scan, by id, with the offsets to scan from. One that follows
    /// a mirror's source needs none, because it is replaced whenever the source's changes.
    fn key_scans(&self) -> impl Iterator<Item = (u64, impl Iterator<Item = u64>)> {
        // A subject index has the keys in memory.
        let is_scanned = self.origin.is_none() && self.subjects.is_none();
        let scans = is_scanned.then(|| self.groups.scans(self.next)).into_iter().flatten();
        let local = scans.filter(move |(name, ..)| !self.copied.groups.contains(*name));
        local.map(|(_, id, from)| (id, from))
    }
}

fn read_keys(
    name: &Bytes,
    topic: &TopicState,
    from: u64,
    past: &dyn AppliedLog,
) -> Option<ScannedKeys> {
    let records_max = u32::try_from(SCAN_RECORDS_MAX).unwrap_or(u32::MAX);
    let read = Read { topic: name.clone(), id: topic.id, from, bytes_max: SCAN_BYTES, records_max };
    let page = scan::read(topic, &read, past).ok()?;
    ScannedKeys::of(from, &page.batches).ok().filter(|keys| keys.until > from)
}
