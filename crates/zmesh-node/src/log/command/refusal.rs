//! Why a log refuses a command or a query.
//!
//! Pure. A refused command has changed nothing.

use bytes::{BufMut, Bytes, BytesMut};

use crate::error::ErrorCode;

use super::InvalidCommand;
use crate::codec::Reader;
use crate::log::record::InvalidRecord;

/// The detail by which a mirror differs from a topic with other options.
const MIRROR: u64 = 1;

/// Why a command or a query was refused. It changed nothing.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The replica that was asked lacks old records of the topic; other replicas have them.
    #[error("the replica has the log only from entry {first} on: it is catching up")]
    Behind {
        /// The first log entry that it has.
        first: u64,
    },
    /// The cursor is not at the expected offset.
    #[error("the cursor is at {current}, not where it was expected")]
    CursorMismatch {
        /// Its present offset.
        current: u64,
    },
    /// There is no such cursor, but one was expected.
    #[error("there is no such cursor, but one was expected")]
    CursorMissing,
    /// The topic, or the group of topics, has as many cursors as it may have.
    #[error("there are {limit} cursors already, which is the limit")]
    CursorsFull {
        /// The limit.
        limit: u64,
    },
    /// The log on the disk of the replica that was asked cannot be read.
    #[error("the log of the replica cannot be read")]
    Damaged,
    /// There are already as many groups of consumers as are allowed.
    #[error("there are {limit} groups of consumers already, which is the limit")]
    GroupsFull {
        /// The limit.
        limit: u64,
    },
    /// The bytes are not a command or query.
    #[error("not a command or a query of the log")]
    Invalid,
    /// The topic is compacted by key, and a record has no key.
    #[error("records of this topic need a key: it is compacted")]
    KeyMissing,
    /// The topic has the records of another cluster, and takes no others.
    #[error("the topic is a mirror of another cluster, and only `zmesh mirror` appends to it")]
    Mirror,
    /// A name is invalid.
    #[error("a name has 1 to 255 letters, digits, dots, underscores and hyphens of ASCII")]
    Name,
    /// The first record would not have got the offset that was expected.
    #[error("the next offset is {current}, not the one that was expected")]
    OffsetMismatch {
        /// The offset that it would have got.
        current: u64,
    },
    /// The records at this offset are not kept any more.
    #[error("the oldest offset that is kept is {first}")]
    OffsetTooOld {
        /// The first that is kept.
        first: u64,
    },
    /// An option is outside its limits.
    #[error("an option of the topic is outside its limits")]
    Options,
    /// The round of compaction is over, or its step does not match the topic.
    #[error("the step does not fit to the round of compaction of the topic")]
    RoundOver,
    /// The bytes are not records, or not as many as stated.
    #[error("not a batch of records")]
    Records,
    /// The topic exists with other options.
    #[error("the topic exists with other options")]
    TopicExists,
    /// The topic was deleted and created again: the offset, or whatever was given, belongs to the former one.
    /// To continue, read or view the topic again.
    #[error("the topic was deleted and made again: it was the one with id {was}, and is {is}")]
    TopicRemade {
        /// The [id](crate::log::TopicView::id) of the topic that was meant.
        was: u64,
        /// The id of the present one.
        is: u64,
    },
    /// The group has as many topics as it may have.
    #[error("there are {limit} topics in this group already, which is the limit")]
    TopicsFull {
        /// The limit.
        limit: u64,
    },
    /// There is no such topic, or the one that was meant was deleted.
    #[error("there is no such topic")]
    TopicUnknown,
    /// A record or a batch has more bytes than the topic allows.
    #[error("a record of this topic has at most {limit} bytes")]
    TooLarge {
        /// The most that a record may have.
        limit: u64,
    },
}

impl Refusal {
    /// The code on the wire, in output and in documentation.
    pub const fn code(self) -> ErrorCode {
        match self {
            Self::Behind { .. } => ErrorCode::LogBehind,
            Self::CursorMismatch { .. } | Self::CursorMissing => ErrorCode::CursorMismatch,
            Self::CursorsFull { .. } | Self::GroupsFull { .. } | Self::TopicsFull { .. } => {
                ErrorCode::LogLimit
            }
            Self::Damaged => ErrorCode::Corrupt,
            Self::Invalid
            | Self::KeyMissing
            | Self::Name
            | Self::Options
            | Self::Records
            | Self::RoundOver => ErrorCode::InvalidPayload,
            Self::Mirror => ErrorCode::Refused,
            Self::OffsetMismatch { .. } => ErrorCode::OffsetMismatch,
            Self::OffsetTooOld { .. } => ErrorCode::OffsetTooOld,
            Self::TopicExists => ErrorCode::TopicExists,
            Self::TopicRemade { .. } => ErrorCode::TopicRemade,
            Self::TopicUnknown => ErrorCode::TopicUnknown,
            Self::TooLarge { .. } => ErrorCode::PayloadTooLarge,
        }
    }

    /// Adds its bytes to an answer.
    pub(crate) fn put(self, out: &mut BytesMut) {
        let (number, detail) = self.parts();
        out.put_u8(number);
        out.put_u64_le(detail);
        if let Self::TopicRemade { was, .. } = self {
            out.put_u64_le(was);
        }
    }

    pub(crate) fn take(input: &mut Bytes) -> Result<Self, InvalidCommand> {
        let (number, detail) = (input.u8()?, input.u64()?);
        let refusal = Self::from_parts(number, detail).ok_or(InvalidCommand::Unknown)?;
        if let Self::TopicRemade { is, .. } = refusal {
            return Ok(Self::TopicRemade { was: input.u64()?, is });
        }
        Ok(refusal)
    }

    /// Number and detail in an answer.
    const fn parts(self) -> (u8, u64) {
        match self {
            Self::Invalid => (1, 0),
            Self::Name => (2, 0),
            Self::Options => (3, 0),
            Self::Records => (4, 0),
            Self::TooLarge { limit } => (5, limit),
            Self::TopicUnknown => (6, 0),
            Self::TopicExists => (7, 0),
            // Clients that know no mirrors pass over the detail.
            Self::Mirror => (7, MIRROR),
            Self::TopicsFull { limit } => (8, limit),
            Self::OffsetMismatch { current } => (9, current),
            Self::OffsetTooOld { first } => (10, first),
            Self::CursorMismatch { current } => (11, current),
            Self::CursorMissing => (12, 0),
            Self::CursorsFull { limit } => (13, limit),
            Self::Behind { first } => (14, first),
            Self::Damaged => (15, 0),
            Self::GroupsFull { limit } => (16, limit),
            Self::KeyMissing => (17, 0),
            Self::RoundOver => (18, 0),
            Self::TopicRemade { is, .. } => (19, is),
        }
    }

    pub(crate) const fn from_parts(number: u8, detail: u64) -> Option<Self> {
        let refusal = match number {
            1 => Self::Invalid,
            2 => Self::Name,
            3 => Self::Options,
            4 => Self::Records,
            5 => Self::TooLarge { limit: detail },
            6 => Self::TopicUnknown,
            7 if detail == MIRROR => Self::Mirror,
            7 => Self::TopicExists,
            8 => Self::TopicsFull { limit: detail },
            9 => Self::OffsetMismatch { current: detail },
            10 => Self::OffsetTooOld { first: detail },
            11 => Self::CursorMismatch { current: detail },
            12 => Self::CursorMissing,
            13 => Self::CursorsFull { limit: detail },
            14 => Self::Behind { first: detail },
            15 => Self::Damaged,
            16 => Self::GroupsFull { limit: detail },
            17 => Self::KeyMissing,
            18 => Self::RoundOver,
            19 => Self::TopicRemade { was: 0, is: detail },
            _ => return None,
        };
        Some(refusal)
    }
}

impl From<InvalidCommand> for Refusal {
    fn from(invalid: InvalidCommand) -> Self {
        match invalid {
            InvalidCommand::Damaged | InvalidCommand::Unknown => Self::Invalid,
            InvalidCommand::Name => Self::Name,
            InvalidCommand::Options => Self::Options,
        }
    }
}

impl From<InvalidRecord> for Refusal {
    fn from(invalid: InvalidRecord) -> Self {
        match invalid {
            InvalidRecord::TooLarge => {
                Self::TooLarge { limit: crate::log::RECORD_BYTES_MAX as u64 }
            }
            InvalidRecord::Count | InvalidRecord::Damaged | InvalidRecord::Key => Self::Records,
        }
    }
}
