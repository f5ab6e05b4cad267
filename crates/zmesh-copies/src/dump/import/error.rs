//! Why a dump cannot be restored.
//!
//! Pure.

use crate::dump::DumpError;
use crate::error::Effect;
use crate::{kv, log};

/// An error importing a dump. [`Import::written`](super::Import::written) returns how much was restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// The dump cannot be read.
    #[error(transparent)]
    Dump(#[from] DumpError),
    /// The subject index in the dump could change or discard the records or settings of a topic.
    #[error("topic {topic} cannot get the subject index of the dump: {reason}")]
    IndexDiffers {
        /// Its name.
        topic: String,
        /// The conflict, for people to read.
        reason: String,
    },
    /// The data that is in the way may be that of an interrupted import of this dump, which can be
    /// [resumed](super::Import::resume). Nothing was written.
    #[error("a restore of this dump was interrupted, or is still running")]
    Interrupted,
    /// There is nothing to [resume](super::Import::resume). Nothing was written.
    #[error("the cluster has no interrupted restore of this dump and these parts")]
    NotInterrupted,
    /// Writing keys to the store failed.
    #[error(transparent)]
    Kv(#[from] kv::Error),
    /// Writing records to the log failed.
    #[error(transparent)]
    Log(#[from] log::Error),
    /// The dump has keys or a topic that the cluster mirrors from another one. Nothing was written.
    #[error("the dump would change the mirror of {what}")]
    Mirrored {
        /// The mirrored keys or topic.
        what: String,
    },
    /// The keys do not fit in the store. Nothing was written.
    #[error("the keys need {bytes} bytes, and the store has {free} free")]
    NoSpace {
        /// The additional space that the keys need.
        bytes: u64,
        /// The space that the store has.
        free: u64,
    },
    /// The access policy could not be restored. No key or record was written.
    #[error("cannot restore the access policy: {0}")]
    Policy(#[from] zmesh_node::access::Error),
    /// A topic has scheduled records of its own since before the restore. Ids only grow, so it
    /// cannot get those of the dump.
    #[error(
        "topic {topic} has had scheduled records of its own, so it cannot get the older ones of the dump"
    )]
    ScheduleDiffers {
        /// Its name.
        topic: String,
    },
    /// The store is not empty, and merging was not requested. Nothing was written.
    #[error("the store has {keys} keys")]
    StoreInUse {
        /// The number of keys in the store.
        keys: u64,
    },
    /// A topic's records differ from those in the dump.
    #[error("topic {topic} differs from the dump at offset {offset}")]
    TopicDiffers {
        /// Its name.
        topic: String,
        /// The offset of the first record that differs.
        offset: u64,
    },
    /// A topic is not empty, and merging was not requested.
    #[error("the topic {topic} has records")]
    TopicInUse {
        /// Its name.
        topic: String,
    },
    /// The store has keys of the dump, which was to be [added](super::Import::beside). Nothing was written.
    #[error("the store already has {keys} of the dump's keys, such as {example}")]
    KeysExist {
        /// Their number.
        keys: u64,
        /// One of them, with escapes.
        example: String,
    },
    /// A selected topic has removed records of the dump, and cannot get them again. Nothing was written.
    #[error("topic {topic} has removed {records} records of the dump, and its offsets only grow")]
    TopicPassed {
        /// Its name.
        topic: String,
        /// The number of records.
        records: u64,
    },
    /// The dump has a topic as an interrupted restore has left it, so it cannot complete that topic.
    /// Nothing was written.
    #[error("this dump was taken while topic {topic} was being restored")]
    TopicUnfinished {
        /// Its name.
        topic: String,
    },
}

impl ImportError {
    /// Returns whether more may have been written than [`Import::written`](super::Import::written) reports.
    pub const fn effect(&self) -> Effect {
        match self {
            Self::Kv(error) => error.effect(),
            Self::Log(error) => error.effect(),
            Self::Policy(error) => error.effect(),
            Self::Dump(_)
            | Self::IndexDiffers { .. }
            | Self::Interrupted
            | Self::NotInterrupted
            | Self::KeysExist { .. }
            | Self::Mirrored { .. }
            | Self::TopicPassed { .. }
            | Self::TopicUnfinished { .. }
            | Self::NoSpace { .. }
            | Self::ScheduleDiffers { .. }
            | Self::StoreInUse { .. }
            | Self::TopicDiffers { .. }
            | Self::TopicInUse { .. } => Effect::None,
        }
    }
}
