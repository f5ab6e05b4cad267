//! The id by which a client's command is deduplicated: a sequence number in a session, or a name (a
//! unique id that needs no session).
//!
//! Pure.

use bytes::Bytes;
use uuid::Uuid;
use zmesh_protocol::replica::submission::{self, CommandId, Submission};

use super::sequence::SequenceNumber;

/// The id of one command, with the cluster that it belongs to.
#[derive(Debug)]
pub(super) enum CommandIdentity {
    Name(CommandName),
    Serial(SequenceNumber),
}

/// The id of a named command, which needs no session.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommandName {
    pub(super) id: CommandId,
    /// The second name of an idempotency key.
    pub(super) alias: Option<CommandId>,
    pub(super) cluster: Uuid,
    /// The start index: a log index that was applied before the command was first submitted.
    pub(super) began: u64,
}

impl CommandIdentity {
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

    /// The low-water mark sent with the command: the lowest sequence number that the session still
    /// needs or, for a named command, its start index.
    pub(super) fn lowest(&self) -> u64 {
        match self {
            Self::Name(name) => name.began,
            Self::Serial(number) => number.lowest(),
        }
    }

    /// Encodes the submission of a command with this id and a [low-water mark](Self::lowest).
    pub(super) fn submission(&self, lowest: u64, command: &Bytes) -> Bytes {
        if let Self::Name(CommandName { id, alias: Some(alias), .. }) = self {
            return submission::encode_aliased([*id, *alias], lowest, command);
        }
        Submission::Numbered { id: self.id(), lowest, command: command.clone() }.encode()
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
