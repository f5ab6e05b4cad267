//! The format of the changes with which a standby follows the topics of its source.
//!
//! Each change names its topic, so the clusters may have different numbers of Raft groups. Records
//! stay in the Raft log entry that has staged them, so a commit copies none.
//!
//! Pure.

use std::ops::Range;

use bytes::Bytes;

use crate::codec::{Encoding, List, Name, Optional, Plain, Repeated, Value, Wire};
use crate::log::options::TopicOptions;
use crate::log::relayed::Lineage;
use crate::log::{InvalidCommand, QueueOptions, ValidName};

/// The first byte of staged changes. No command of the log begins with it.
pub const STAGED: u8 = 31;

/// The facts about its source topic that a copied topic keeps.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire)]
pub(crate) struct TopicSource {
    /// The id of the source topic.
    pub(crate) id: u64,
    /// The offset below which the source may have removed individual records.
    pub(crate) cleaned: u64,
    /// How far the source's log time is ahead of the wall clocks. Due times stay in the source's
    /// log time until the promotion.
    pub(crate) ahead: u64,
}

/// A change of one topic of a standby.
#[derive(Clone, Debug, Wire)]
#[wire(error = InvalidCommand)]
pub struct NamedChange {
    #[wire(with = ValidName)]
    pub topic: Bytes,
    pub change: TopicChange,
}

#[derive(Clone, Debug, Wire)]
pub enum TopicChange {
    /// Replaces the topic with an empty copy of the source topic `origin`. The index of the entry
    /// becomes the copy's id, so an entry has at most one `Begin`.
    #[wire(tag = 1)]
    Begin { origin: u64 },
    /// Takes over a copy that a mirror of this one topic has made, and keeps its records.
    #[wire(tag = 2)]
    Adopt { origin: u64 },
    /// The next batches of records. `first` is the first offset that the source retains.
    #[wire(tag = 3)]
    Records {
        first: u64,
        #[wire(with = Value)]
        batches: Bytes,
    },
    /// The next scheduled records. Their timestamps are due times.
    #[wire(tag = 4)]
    Scheduled {
        #[wire(with = Value)]
        items: Bytes,
    },
    /// No scheduled record with an id in this range is pending any more.
    #[wire(tag = 5)]
    NotScheduled { ids: Range<u64> },
    /// A piece of an encoded `TopicHead`.
    #[wire(tag = 6)]
    Head {
        is_last: bool,
        #[wire(with = Value)]
        piece: Bytes,
    },
    #[wire(tag = 7)]
    Delete {
        #[wire(with = List<(Plain, Plain)>)]
        marks: Vec<(u64, u128)>,
    },
    /// A change of the subject index.
    #[wire(tag = 8)]
    Index {
        #[wire(with = Value)]
        piece: Bytes,
    },
    /// Drops the records below `first`, ahead of the cut that drops them. Needs feature level 7.
    #[wire(tag = 9)]
    Trim { first: u64 },
}

/// All state of a topic except its records, scheduled records and subject index.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand)]
pub(crate) struct TopicHead {
    pub(crate) options: TopicOptions,
    pub(crate) queue: QueueOptions,
    pub(crate) first: u64,
    pub(crate) end: u64,
    pub(crate) timestamp: u64,
    pub(crate) cleaned: u64,
    pub(crate) ahead: u64,
    pub(crate) next_scheduled: u64,
    pub(crate) cancelled: u64,
    #[wire(with = List<(ValidName, Plain)>)]
    pub(crate) cursors: Vec<(Bytes, u64)>,
    /// For each store's outbox, the last sequence number that the topic has received.
    #[wire(with = List<(Plain, Plain)>)]
    pub(crate) marks: Vec<(u64, u128)>,
    pub(crate) lineages: Vec<Lineage>,
    /// The encoded consumer groups, if they have changed.
    #[wire(with = Optional<Value>)]
    pub(crate) groups: Option<Bytes>,
}

/// How much of a topic a standby has.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct TopicPosition {
    #[wire(with = Name)]
    pub topic: Bytes,
    /// The id of the source topic, or 0 if the topic is not a copy.
    pub origin: u64,
    /// Whether a mirror of this one topic has made the copy, rather than a standby's run.
    pub is_legacy: bool,
    pub first: u64,
    pub next: u64,
    pub next_scheduled: u64,
    pub thinning: Thinning,
}

/// The options by which a topic removes individual records. Each cluster removes them at its own
/// pace.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire)]
pub struct Thinning {
    /// For how many seconds a compacted topic keeps tombstones.
    pub(crate) tombstones_for: Option<u64>,
    pub(crate) is_queue: bool,
}

/// Decodes the changes in an entry that has staged some.
pub(crate) fn decode(command: &Bytes) -> Option<Vec<NamedChange>> {
    let changes = command.strip_prefix(&[STAGED])?;
    Repeated::<Plain>::decode(command.slice_ref(changes)).ok()
}

/// Returns the batches of each [`TopicChange::Records`] in an entry with staged changes.
pub(crate) fn staged_batches(command: &Bytes) -> Option<Vec<Bytes>> {
    let batches = decode(command)?.into_iter().filter_map(|it| {
        let TopicChange::Records { batches, .. } = it.change else { return None };
        Some(batches)
    });
    Some(batches.collect())
}

/// Whether an entry with staged changes adds records or scheduled records. Other changes may free
/// space.
pub(crate) fn has_records(command: &Bytes) -> bool {
    let has_records = |it: &NamedChange| {
        matches!(it.change, TopicChange::Records { .. } | TopicChange::Scheduled { .. })
    };
    decode(command).is_some_and(|all| all.iter().any(has_records))
}
