//! The id by which a client's command is deduplicated: a sequence number in its session, or a name.
//!
//! Pure.

use uuid::Uuid;

use super::sequence::SequenceNumber;
use crate::replica::submission::CommandId;

/// The id of one command, with the cluster that it belongs to.
#[derive(Debug)]
pub(super) enum Identity {
    Name(Name),
    Serial(SequenceNumber),
}

/// A command without a session.
#[derive(Clone, Copy, Debug)]
pub(super) struct Name {
    pub(super) id: CommandId,
    pub(super) cluster: Uuid,
    /// An index of the log that was applied before the command was submitted.
    pub(super) began: u64,
}

impl Identity {
    /// See [`SequenceNumber::evict_lost`].
    pub(super) fn evict_lost(&self) -> bool {
        matches!(self, Self::Serial(number) if number.evict_lost())
    }

    pub(super) fn id(&self) -> CommandId {
        match self {
            Self::Name(name) => name.id,
            Self::Serial(number) => number.id(),
        }
    }

    pub(super) fn cluster(&self) -> Uuid {
        match self {
            Self::Name(name) => name.cluster,
            Self::Serial(number) => number.cluster(),
        }
    }

    /// The low-water mark for deduplication: replicas may drop sequence numbers below it, or names
    /// up to this index.
    pub(super) fn lowest(&self) -> u64 {
        match self {
            Self::Name(name) => name.began,
            Self::Serial(number) => number.lowest(),
        }
    }

    /// Marks the outcome as known, so that the replicas may drop it.
    pub(super) fn settle(&mut self) {
        match self {
            // The replicas evict names automatically.
            Self::Name(_) => {}
            Self::Serial(number) => number.settle(),
        }
    }
}
