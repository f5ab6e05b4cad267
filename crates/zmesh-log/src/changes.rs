//! The format of the changes with which a standby follows the topics of its source.
//!
//! Each change names its topic, so the clusters may have different numbers of Raft groups. Records
//! stay in the entry that has staged them.
//!
//! Pure.

use std::ops::Range;

use bytes::Bytes;

use crate::codec::{Encoding, List, Name, Optional, Plain, Repeated, Value, Wire};
use crate::log::options::TopicOptions;
use crate::log::relayed::Lineage;
use crate::log::{InvalidCommand, QueueOptions, ValidName};

/// The first byte of staged changes, which no command has.
pub const STAGED: u8 = 31;

/// What a copied topic knows of its source.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire)]
pub(crate) struct TopicSource {
    /// The id that the topic has there.
    pub(crate) id: u64,
    /// The offset below which that has removed single records.
    pub(crate) cleaned: u64,
    /// How far its log time is ahead of the wall clocks. Due times stay in that time.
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
    /// Replaces the topic with an empty copy. The index of the entry becomes its id, so an entry has
    /// at most one of these.
    #[wire(tag = 1)]
    Begin { origin: u64 },
    /// Continues the topic that a mirror of an earlier release has made.
    #[wire(tag = 2)]
    Adopt { origin: u64 },
    /// The batches that follow in a topic that now begins at `first`.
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
}

/// All state of a topic but its records.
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
    /// What the topic has received from each outbox.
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
    /// The id of its source, or 0 if it is no copy.
    pub origin: u64,
    /// Whether a mirror of an earlier release has made it.
    pub is_legacy: bool,
    pub first: u64,
    pub next: u64,
    pub next_scheduled: u64,
    pub thinning: Thinning,
}

/// The options by which a topic removes single records. Each cluster does that at its own pace.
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

/// The batches of each [`TopicChange::Records`] in such an entry.
pub(crate) fn staged_batches(command: &Bytes) -> Option<Vec<Bytes>> {
    let batches = decode(command)?.into_iter().filter_map(|it| {
        let TopicChange::Records { batches, .. } = it.change else { return None };
        Some(batches)
    });
    Some(batches.collect())
}

/// Whether such an entry has records. Other changes may free space.
pub(crate) fn has_records(command: &Bytes) -> bool {
    let has_records = |it: &NamedChange| {
        matches!(it.change, TopicChange::Records { .. } | TopicChange::Scheduled { .. })
    };
    decode(command).is_some_and(|all| all.iter().any(has_records))
}
