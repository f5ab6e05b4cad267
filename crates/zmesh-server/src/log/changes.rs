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
pub(crate) const STAGED: u8 = 31;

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
pub(crate) struct NamedChange {
    #[wire(with = ValidName)]
    pub(crate) topic: Bytes,
    pub(crate) change: TopicChange,
}

#[derive(Clone, Debug, Wire)]
pub(crate) enum TopicChange {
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
    /// A piece of an encoded [`TopicHead`].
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
}

/// All state of a topic but its records.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(error = InvalidCommand)]
pub(super) struct TopicHead {
    pub(super) options: TopicOptions,
    pub(super) queue: QueueOptions,
    pub(super) first: u64,
    pub(super) end: u64,
    pub(super) timestamp: u64,
    pub(super) cleaned: u64,
    pub(super) ahead: u64,
    pub(super) next_scheduled: u64,
    pub(super) cancelled: u64,
    #[wire(with = List<(ValidName, Plain)>)]
    pub(super) cursors: Vec<(Bytes, u64)>,
    /// What the topic has received from each outbox.
    #[wire(with = List<(Plain, Plain)>)]
    pub(super) marks: Vec<(u64, u128)>,
    pub(super) lineages: Vec<Lineage>,
    /// The encoded consumer groups, if they have changed.
    #[wire(with = Optional<Value>)]
    pub(super) groups: Option<Bytes>,
}

/// How much of a topic a standby has.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub(crate) struct TopicPosition {
    #[wire(with = Name)]
    pub(crate) topic: Bytes,
    /// The [id](TopicSource::id) of its source, or 0 if it is no copy.
    pub(crate) origin: u64,
    /// Whether a mirror of an earlier release has made it.
    pub(crate) is_legacy: bool,
    pub(crate) first: u64,
    pub(crate) next: u64,
    pub(crate) next_scheduled: u64,
    pub(crate) thinning: Thinning,
}

/// The options by which a topic removes single records. Each cluster does that at its own pace.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Wire)]
pub(crate) struct Thinning {
    /// For how many seconds a compacted topic keeps tombstones.
    pub(crate) tombstones_for: Option<u64>,
    pub(crate) is_queue: bool,
}

/// Decodes the changes in an entry that has staged some.
pub(super) fn decode(command: &Bytes) -> Option<Vec<NamedChange>> {
    let changes = command.strip_prefix(&[STAGED])?;
    Repeated::<Plain>::decode(command.slice_ref(changes)).ok()
}

/// The batches of each [`TopicChange::Records`] in such an entry.
pub(super) fn staged_batches(command: &Bytes) -> Option<Vec<Bytes>> {
    let batches = decode(command)?.into_iter().filter_map(|it| {
        let TopicChange::Records { batches, .. } = it.change else { return None };
        Some(batches)
    });
    Some(batches.collect())
}

/// Whether such an entry has records. Other changes may free space.
pub(super) fn has_records(command: &Bytes) -> bool {
    let has_records = |it: &NamedChange| {
        matches!(it.change, TopicChange::Records { .. } | TopicChange::Scheduled { .. })
    };
    decode(command).is_some_and(|all| all.iter().any(has_records))
}
