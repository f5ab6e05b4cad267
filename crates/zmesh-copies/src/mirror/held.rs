//! The records that mirrored keys depend on, and that their topics may not have yet.
//!
//! Keys and topics are mirrored separately, so the keys may be ahead of a topic. A mirror of keys
//! therefore *holds* the source's outbox entries: it writes them into the target's store before the
//! keys of their revision, and they stay there until the mirrored topic has their records. The
//! target thus has every record that the transactions of its keys have emitted, either in the topic
//! or in the topic's [`HeldTail`].
//!
//! The mirror also holds the scheduled records that the source has appended and that transactions
//! have processed as jobs. Otherwise the promoted topic would append its pending copies of those
//! records at new offsets, and the jobs would run again.
//!
//! ```text
//! _mirror/held/e/TOPIC/CLUSTER/LAST-FIRST    entries, by sequence number
//! _mirror/held/p/TOPIC/CLUSTER/LAST-FIRST    where the cluster has appended them
//! _mirror/held/d/TOPIC/CLUSTER/LAST-FIRST    an entry that is not due yet
//! _mirror/held/s/TOPIC/CLUSTER/LAST-FIRST    a scheduled record of the topic, by its offset
//! _mirror/held/f/CLUSTER/REVISION-SEQUENCE   the key of one that was released in this revision
//! ```
//!
//! `CLUSTER` is the id of the store that has committed the entries. A chain of mirrors passes these
//! keys on unchanged.
//!
//! Pure.

pub(super) mod scheduled;
pub(super) mod store;

use std::collections::BTreeMap;

use bytes::Bytes;
use uuid::Uuid;

use crate::codec::{Encoding, List, Plain, Wire};
use crate::kv::command::outbox::LaneEntry;
use crate::kv::table::{RestoreDelayed, RestoreParcel};
use crate::kv::{self, Entry, OutboxCommand};
use crate::log::relayed::{Parcel, Placements, revision_of};
use crate::log::{self, WithHeaders};
use crate::undecodable;

pub(super) const PREFIX: &str = "_mirror/held/";

/// The encoding of the entries in one key.
type AsEntries = List<(Plain, Plain)>;

/// The kind of content in a held key.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum HeldKind {
    Delayed,
    Entries,
    Placements,
    Released,
    Scheduled,
}

/// The parsed name of a held key that belongs to a topic.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct HeldName {
    pub(super) kind: HeldKind,
    pub(super) topic: String,
    pub(super) cluster: Uuid,
    /// The highest sequence number or offset that the key covers.
    pub(super) last: u128,
}

/// The records that the keys depend on and that the copy of a topic lacks.
#[derive(Debug, Default)]
pub(crate) struct HeldTail {
    /// The records that the source had appended, by offset.
    pub(crate) placed: BTreeMap<u64, WithHeaders>,
    /// The entries that the source had not appended yet, in order, followed by those that were not
    /// due.
    pub(crate) waiting: Vec<WaitingEntry>,
    /// Whether the source had appended some entries at unknown offsets. Those entries are omitted.
    pub(crate) is_partial: bool,
}

/// An entry of a source's outbox.
#[derive(Clone, Debug)]
pub(crate) struct WaitingEntry {
    /// Identifies the source's store.
    pub(crate) origin: u64,
    pub(crate) sequence: u128,
    /// In milliseconds since the Unix epoch.
    pub(crate) due: Option<u64>,
    pub(crate) parcel: Parcel,
}

/// The held data of one cluster for one topic.
#[derive(Debug, Default)]
pub(super) struct HeldLane {
    entries: BTreeMap<u128, Parcel>,
    placements: Vec<Placements>,
    delayed: BTreeMap<u128, LaneEntry>,
    scheduled: BTreeMap<u64, WithHeaders>,
}

impl HeldKind {
    pub(super) const OF_TOPICS: [Self; 4] =
        [Self::Entries, Self::Delayed, Self::Placements, Self::Scheduled];

    /// The prefix of all keys of this kind.
    pub(super) fn prefix(self) -> String {
        let letter = match self {
            Self::Delayed => 'd',
            Self::Entries => 'e',
            Self::Placements => 'p',
            Self::Released => 'f',
            Self::Scheduled => 's',
        };
        format!("{PREFIX}{letter}/")
    }

    /// The prefix of a topic's keys of this kind.
    pub(super) fn of_topic(self, topic: &str) -> String {
        format!("{}{topic}/", self.prefix())
    }

    /// The key for the sequence numbers from `first` to `last`.
    pub(super) fn key(self, topic: &str, cluster: Uuid, first: u128, last: u128) -> Bytes {
        format!("{}{cluster}/{last:032x}-{first:032x}", self.of_topic(topic)).into()
    }
}

impl HeldName {
    pub(super) fn parse(key: &[u8]) -> Option<Self> {
        let key = str::from_utf8(key).ok()?;
        let kind = HeldKind::OF_TOPICS.into_iter().find(|it| key.starts_with(&it.prefix()))?;
        let mut parts = key[kind.prefix().len()..].split('/');
        let topic = parts.next()?.to_owned();
        let cluster = parts.next()?.parse().ok()?;
        let last = u128::from_str_radix(parts.next()?.split('-').next()?, 16).ok()?;
        Some(Self { kind, topic, cluster, last })
    }
}

/// The key that records in which revision the delayed entry with this sequence number was released.
pub(super) fn released_key(cluster: Uuid, revision: u64, sequence: u128) -> Bytes {
    format!("{}{cluster}/{revision:016x}-{sequence:032x}", HeldKind::Released.prefix()).into()
}

/// Whether mirrored keys at these revisions have reached the release that a [`released_key`]
/// records.
pub(super) fn is_released(key: &[u8], revisions: &BTreeMap<Uuid, u64>) -> bool {
    let is_past = || {
        let name = str::from_utf8(key).ok()?.strip_prefix(&HeldKind::Released.prefix())?;
        let (cluster, rest) = name.split_once('/')?;
        let revision = u64::from_str_radix(rest.split('-').next()?, 16).ok()?;
        Some(*revisions.get(&cluster.parse().ok()?)? >= revision)
    };
    is_past().unwrap_or(false)
}

pub(super) fn encode_entries(entries: &Vec<(u128, Parcel)>) -> Bytes {
    AsEntries::encode(entries)
}

impl WaitingEntry {
    /// The command that adds the entry to the outbox of a store, once. For `source`, see
    /// [`TransactOutbox`](crate::kv::table::TransactOutbox).
    pub(crate) fn into_command(self, source: u64) -> OutboxCommand {
        let Self { origin, sequence, due, parcel } = self;
        // Delayed entries have an order of their own.
        let origin = if due.is_some() { !origin } else { origin };
        let restore = RestoreParcel { source, origin, sequence, parcel };
        match due {
            Some(due) => OutboxCommand::RestoreDelayed(RestoreDelayed { due, restore }),
            None => OutboxCommand::RestoreParcel(restore),
        }
    }
}

impl HeldLane {
    /// Adds the content of a held key.
    pub(super) fn add(&mut self, name: &HeldName, row: Entry) -> Result<(), kv::Error> {
        let Entry { key, value, .. } = row;
        let malformed = || undecodable(&key);
        match name.kind {
            HeldKind::Delayed => {
                self.delayed
                    .insert(name.last, LaneEntry::from_bytes(value).map_err(|_| malformed())?);
            }
            HeldKind::Entries => {
                let entries: Vec<(u128, Parcel)> =
                    AsEntries::decode(value).map_err(|_| malformed())?;
                self.entries.extend(entries);
            }
            HeldKind::Placements => {
                self.placements.push(Placements::from_bytes(value).map_err(|_| malformed())?);
            }
            HeldKind::Released => {}
            HeldKind::Scheduled => {
                let parcel = Parcel::from_bytes(value).map_err(|_| malformed())?;
                let record = parcel.decode_records().map_err(|_| malformed())?.pop();
                let offset = u64::try_from(name.last).map_err(|_| malformed())?;
                self.scheduled.extend(record.map(|record| (offset, record)));
            }
        }
        Ok(())
    }

    /// The sequence number up to which a copy that ends at `end` is known to have all entries.
    pub(super) fn copied(&self, end: u64) -> u128 {
        self.placements.iter().filter(|it| it.end <= end).map(|it| it.through).max().unwrap_or(0)
    }

    /// Adds to `tail` the records that keys at `revision` depend on, and that a copy ending at
    /// offset `end` lacks.
    pub(super) fn add_to(
        self,
        tail: &mut HeldTail,
        cluster: Uuid,
        revision: u64,
        end: u64,
    ) -> Result<(), log::Error> {
        let copied = self.copied(end);
        let origin = cluster.as_u64_pair().1;
        let appended = self.placements.iter().map(|it| it.through).max().unwrap_or(0);
        let is_wanted = |sequence: &u128| revision_of(*sequence) <= revision;
        tail.placed.extend(self.scheduled.into_iter().filter(|(offset, _)| *offset >= end));
        // The append that the previous entry belongs to, and the offset after that entry.
        let mut previous = None;
        for (sequence, parcel) in
            self.entries.into_iter().filter(|it| it.0 > copied && is_wanted(&it.0))
        {
            if sequence > appended {
                tail.waiting.push(WaitingEntry { origin, sequence, due: None, parcel });
                continue;
            }
            let Some((append, start)) = append_of(&self.placements, sequence) else {
                tail.is_partial = true;
                continue;
            };
            let first =
                previous.filter(|(other, _)| *other == append).map_or(start, |(_, next)| next);
            previous = Some((append, first + u64::from(parcel.count)));
            let records = (first..).zip(parcel.decode_records()?);
            tail.placed.extend(records.filter(|(offset, _)| *offset >= end));
        }
        for (sequence, entry) in self.delayed.into_iter().filter(|it| is_wanted(&it.0)) {
            let due = Some(entry.time);
            tail.waiting.extend(entry.parcel().cloned().map(|parcel| WaitingEntry {
                origin,
                sequence,
                due,
                parcel,
            }));
        }
        Ok(())
    }
}

/// Finds the append that contains an entry. Returns the last sequence number before that append,
/// and the append's first offset.
fn append_of(placements: &[Placements], sequence: u128) -> Option<(u128, u64)> {
    placements.iter().filter(|it| sequence <= it.through).find_map(|it| {
        it.appends[..it.appends.partition_point(|(before, _)| *before < sequence)].last().copied()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::Record;
    use crate::log::relayed::sequence;

    #[test]
    fn tail_has_what_the_keys_emitted_at_the_offsets_of_the_source() {
        let record = |value: u64| WithHeaders::from(Record::new(value.to_string()));
        let entry = |revision| {
            let parcel = Parcel::new("t".into(), false, &[record(revision), record(0)]).unwrap();
            (sequence(revision, 0), parcel)
        };
        // Revisions 1 and 2 are at offsets 10 to 13, and revision 3 follows another producer.
        let appends = vec![(0, 10), (sequence(2, 0), 20)];
        let placements = vec![Placements { through: sequence(3, 0), end: 22, appends }];
        let lane =
            HeldLane { entries: (1..=5).map(entry).collect(), placements, ..HeldLane::default() };
        let mut tail = HeldTail::default();
        lane.add_to(&mut tail, Uuid::nil(), 4, 13).unwrap();
        assert_eq!(
            tail.placed,
            BTreeMap::from([(13, record(0)), (20, record(3)), (21, record(0))])
        );
        assert_eq!(Vec::from_iter(tail.waiting.iter().map(|it| it.sequence)), [sequence(4, 0)]);
        assert!(!tail.is_partial);
    }
}
