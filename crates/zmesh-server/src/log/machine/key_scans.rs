//! The scans by which ordered consumer groups learn the keys of records that are already stored.
//!
//! The leader waits for a query, which reads the log and answers with a command, and proposes that.
//! Applying it reads nothing, so a replica that cannot read its log reaches the same state.
//!
//! ```text
//! query     14 | topic | consumer group id u64        the last scan; the topic may be empty
//! answer    a command, or nothing if no scan is needed
//! command   14 | topic | consumer group id u64 | count u32 | keys...
//! ```
//!
//! Pure, except that the [`AppliedLog`] may read from disk.

use std::ops::Bound;

use bytes::{BufMut, Bytes, BytesMut};

use super::topic::Topic;
use super::{Changed, LogMachine, scan};
use crate::codec::{Reader, Writer};
use crate::log::command::answer::Answer;
use crate::log::command::query::Read;
use crate::log::command::refusal::Refusal;
use crate::log::consumers::keys::{Keys, SCAN_RECORDS_MAX};
use crate::replica::AppliedLog;

/// The number of the query and of the command.
const KEY_SCAN: u8 = 14;
/// The size of the records that one scan reads, because a query blocks the replica.
const SCAN_BYTES: u32 = 1024 * 1024;

/// The keys that the leader has read for one consumer group.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(in crate::log) struct KeyScan {
    pub(in crate::log) topic: Bytes,
    /// The id of the consumer group, which is unique in the Raft group.
    group: u64,
    ranges: Vec<Keys>,
}

impl KeyScan {
    /// Decodes `command` if it is a valid scan.
    pub(in crate::log) fn peek(command: &[u8]) -> Option<Self> {
        let (scan, mut input) = Self::header(command)?;
        let ranges = input.list(Keys::read).ok()?;
        input.is_empty().then_some(Self { ranges, ..scan })
    }

    /// The query for the scan after this one. Consumer groups take turns.
    pub(in crate::log) fn next_query(&self) -> Bytes {
        self.put_header().freeze()
    }

    /// Whether the leader could read none of the records.
    pub(in crate::log) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Whether a query or a command has the number of scans.
    pub(super) fn is_one(bytes: &[u8]) -> bool {
        bytes.first() == Some(&KEY_SCAN)
    }

    fn encode(&self) -> Bytes {
        let mut out = self.put_header();
        out.put_list(&self.ranges, |out, keys| keys.put(out));
        out.freeze()
    }

    fn put_header(&self) -> BytesMut {
        let mut out = BytesMut::new();
        out.put_u8(KEY_SCAN);
        out.put_name(&self.topic);
        out.put_u64_le(self.group);
        out
    }

    fn header(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let mut input = bytes.strip_prefix(&[KEY_SCAN])?;
        let (topic, group) = (input.name().ok()?, input.u64().ok()?);
        Some((Self { topic, group, ranges: Vec::new() }, input))
    }
}

impl LogMachine {
    /// Answers a [`KeyScan::next_query`].
    pub(super) fn scan_keys(&self, query: &[u8], past: &dyn AppliedLog) -> Bytes {
        let Some((last, _)) = KeyScan::header(query) else {
            return Answer::Refused(Refusal::Invalid).encode();
        };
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
        KeyScan { topic: name.clone(), group, ranges }.encode()
    }

    /// Applies a scan. It has no effect if the consumer group is gone or knows these keys.
    pub(super) fn learn_keys(&mut self, command: &[u8]) -> Changed {
        let scan = KeyScan::peek(command).ok_or(Refusal::Invalid)?;
        self.with(&scan.topic, |topic| {
            let bounds = topic.bounds();
            scan.ranges.iter().for_each(|keys| topic.groups.learn(scan.group, bounds, keys));
        })?;
        Ok(Answer::Done)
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

impl Topic {
    /// The consumer groups that need a scan, by id, with the offsets to scan from. One that follows
    /// a mirror's source needs none, because it is replaced whenever the source's changes.
    fn key_scans(&self) -> impl Iterator<Item = (u64, impl Iterator<Item = u64>)> {
        let scans = self.groups.scans(self.next);
        let local = scans.filter(|(name, ..)| !self.copied.groups.contains(*name));
        local.map(|(_, id, from)| (id, from))
    }
}

fn read_keys(name: &Bytes, topic: &Topic, from: u64, past: &dyn AppliedLog) -> Option<Keys> {
    let records_max = u32::try_from(SCAN_RECORDS_MAX).unwrap_or(u32::MAX);
    let read = Read { topic: name.clone(), id: topic.id, from, bytes_max: SCAN_BYTES, records_max };
    let page = scan::read(topic, &read, past).ok()?;
    Keys::of(from, &page.batches).ok().filter(|keys| keys.until > from)
}
