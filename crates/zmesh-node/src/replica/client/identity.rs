//! What makes a command of a client known again: a serial of its session, or a name.
//!
//! Pure.

use uuid::Uuid;

use super::numbers::Number;
use crate::replica::submission::CommandId;

/// The id of one command, with the cluster that it belongs to.
#[derive(Debug)]
pub(super) enum Identity {
    Name(Name),
    Serial(Number),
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
    /// See [`Number::make_room`].
    pub(super) fn make_room(&self) -> bool {
        matches!(self, Self::Serial(number) if number.make_room())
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

    /// What the replicas need not remember: serials below this one, or names of commands up to this index.
    pub(super) fn lowest(&self) -> u64 {
        match self {
            Self::Name(name) => name.began,
            Self::Serial(number) => number.lowest(),
        }
    }

    /// The outcome is known, and is not wanted any more.
    pub(super) fn settle(&mut self) {
        match self {
            // The replicas forget it by themselves.
            Self::Name(_) => {}
            Self::Serial(number) => number.settle(),
        }
    }
}
