//! Reasons why the log rejects a command or query.
//!
//! Pure. A rejected command has no effect.

use bytes::{BufMut, Bytes, BytesMut};

use crate::error::ErrorCode;

use super::InvalidCommand;
use crate::codec::{Malformed, Reader, Wire};
use crate::log::record::InvalidRecord;

/// The detail values that distinguish `Mirror` and `Restoring` from `TopicExists`. All are encoded
/// with the same refusal number.
const MIRROR: u64 = 1;
const RESTORING: u64 = 2;

/// Why a command or query was rejected. It had no effect.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The queried replica lacks the topic's old records; other replicas have them.
    #[error("the replica is catching up: its log starts at entry {first}")]
    Behind {
        /// The index of the replica's first log entry.
        first: u64,
    },
    /// The cursor is not at the expected offset.
    #[error("the cursor is at {current}, not at the expected offset")]
    CursorMismatch {
        /// The current offset.
        current: u64,
    },
    /// The cursor was expected to exist, but does not.
    #[error("the expected cursor does not exist")]
    CursorMissing,
    /// The topic or its Raft group has reached the cursor limit.
    #[error("the limit of {limit} cursors is reached")]
    CursorsFull {
        /// The limit.
        limit: u64,
    },
    /// The queried replica cannot read its WAL.
    #[error("the replica cannot read its WAL")]
    Damaged,
    /// The consumer group limit is reached.
    #[error("the limit of {limit} consumer groups is reached")]
    GroupsFull {
        /// The limit.
        limit: u64,
    },
    /// The command or query is malformed.
    #[error("malformed log command or query")]
    Invalid,
    /// The topic is compacted by key, and a record has no key.
    #[error("records in a compacted topic must have a key")]
    KeyMissing,
    /// The topic mirrors another cluster, so other clients cannot add or remove records.
    #[error("the topic is a mirror of another cluster, and read-only until `zmesh mirror promote`")]
    Mirror,
    /// A name is invalid.
    #[error("a name must be 1 to 255 ASCII letters, digits, dots, underscores or hyphens")]
    Name,
    /// The first record would not have received the expected offset.
    #[error("the next offset is {current}, not the expected offset")]
    OffsetMismatch {
        /// The actual next offset.
        current: u64,
    },
    /// The records at this offset are no longer retained.
    #[error("the oldest retained offset is {first}")]
    OffsetTooOld {
        /// The oldest retained offset.
        first: u64,
    },
    /// An option is out of range.
    #[error("a topic option is out of range")]
    Options,
    /// The compaction round has ended, or the step does not match the topic.
    #[error("the step does not match the topic's compaction round")]
    RoundOver,
    /// The records are malformed or do not match the stated count.
    #[error("malformed record batch")]
    Records,
    /// The topic exists with different options.
    #[error("the topic exists with different options")]
    TopicExists,
    /// The topic was deleted and recreated, and the request refers to the old one. To continue,
    /// read or view the topic again.
    #[error("the topic was deleted and recreated: its id changed from {was} to {is}")]
    TopicRemade {
        /// The [id](crate::log::TopicView::id) that the request referred to.
        was: u64,
        /// The id of the current topic.
        is: u64,
    },
    /// The Raft group has reached the topic limit.
    #[error("the limit of {limit} topics in this Raft group is reached")]
    TopicsFull {
        /// The limit.
        limit: u64,
    },
    /// The topic does not exist, or the requested incarnation was deleted.
    #[error("there is no such topic")]
    TopicUnknown,
    /// A record or batch exceeds the topic's size limit.
    #[error("records in this topic are limited to {limit} bytes")]
    TooLarge {
        /// The maximum record size, in bytes.
        limit: u64,
    },
    /// The Raft group has reached the limit of pending scheduled records.
    #[error("the limit of {limit} scheduled records in this Raft group is reached")]
    ScheduleFull {
        /// The limit.
        limit: u64,
    },
    /// The due time is beyond [`SCHEDULE_DELAY_MAX`](crate::log::SCHEDULE_DELAY_MAX).
    #[error("a record can be scheduled at most 100 years ahead: check the unit of the time")]
    ScheduleTooFar,
    /// A scheduled record cannot take [the header with its id](crate::log::SCHEDULED_HEADER).
    #[error("a scheduled record gets one more header, which would exceed the limits for headers")]
    HeadersFull,
    /// The topic has reached its limit, and [rejects appends](crate::log::QueueOptions) then.
    #[error("the topic is full: wait for its consumers, or raise its limit; see `zmesh log queue`")]
    TopicFull,
    /// A member runs a release without this operation.
    #[error("a member runs a release without this operation: upgrade it")]
    Outdated,
    /// The operation needs a topic with a subject index.
    #[error(
        "the topic has no subject index: give it one before any other use, and make it neither a queue nor compacted"
    )]
    NoSubjects,
    /// Another topic captures some of the subjects, or another consumer group of a work queue gets them.
    #[error(
        "the subjects overlap with those of another topic, or of a work queue's consumer group"
    )]
    SubjectsOverlap,
    /// The options are no longer those that the change was based on.
    #[error("the topic's options have changed meanwhile: read them, and try again")]
    OptionsChanged,
    /// The topic is sealed.
    #[error("the topic is sealed, so its records cannot change")]
    Sealed,
    /// A topic with a subject index has room for some of the records, but an append is atomic.
    #[error(
        "the topic is too full for all of these records: wait for its consumers, or raise its limit"
    )]
    NoRoomForAll,
    /// The subjects or sizes of the stored records follow from an option that would change.
    #[error("a topic with records must keep its default subject and its record overhead")]
    OptionInUse,
    /// A restore has yet to give the topic its records, its consumer groups or its options.
    #[error(
        "the topic is being restored: try again later, or repeat an interrupted `zmesh restore` with --resume"
    )]
    Restoring,
    /// The jobs of a topic with a subject index cannot be cancelled, and a producer can cancel only
    /// those of a queue.
    #[error(
        "jobs cannot be cancelled in a topic with a subject index, nor by a producer in a topic that is no queue"
    )]
    NotCancellable,
}

impl Refusal {
    /// The stable error code used on the wire, in output and in documentation.
    pub const fn code(self) -> ErrorCode {
        match self {
            Self::Behind { .. } => ErrorCode::LogBehind,
            Self::CursorMismatch { .. } | Self::CursorMissing => ErrorCode::CursorMismatch,
            Self::CursorsFull { .. } | Self::GroupsFull { .. } | Self::TopicsFull { .. } => {
                ErrorCode::LogLimit
            }
            Self::Damaged => ErrorCode::Corrupt,
            Self::HeadersFull | Self::ScheduleTooFar => ErrorCode::InvalidPayload,
            Self::Invalid
            | Self::KeyMissing
            | Self::Name
            | Self::Options
            | Self::Records
            | Self::RoundOver => ErrorCode::InvalidPayload,
            Self::Mirror => ErrorCode::Refused,
            Self::OffsetMismatch { .. } => ErrorCode::OffsetMismatch,
            Self::OffsetTooOld { .. } => ErrorCode::OffsetTooOld,
            Self::NoRoomForAll | Self::ScheduleFull { .. } | Self::TopicFull => ErrorCode::LogLimit,
            Self::NoSubjects
            | Self::NotCancellable
            | Self::OptionInUse
            | Self::OptionsChanged
            | Self::Outdated
            | Self::Sealed
            | Self::SubjectsOverlap => ErrorCode::Refused,
            Self::Restoring => ErrorCode::Busy,
            Self::TopicExists => ErrorCode::TopicExists,
            Self::TopicRemade { .. } => ErrorCode::TopicRemade,
            Self::TopicUnknown => ErrorCode::TopicUnknown,
            Self::TooLarge { .. } => ErrorCode::PayloadTooLarge,
        }
    }

    /// The refusal number and detail value in the encoding.
    const fn parts(self) -> (u8, u64) {
        match self {
            Self::Invalid => (1, 0),
            Self::Name => (2, 0),
            Self::Options => (3, 0),
            Self::Records => (4, 0),
            Self::TooLarge { limit } => (5, limit),
            Self::TopicUnknown => (6, 0),
            Self::TopicExists => (7, 0),
            // Clients that predate mirrors ignore the detail and decode this as `TopicExists`.
            Self::Mirror => (7, MIRROR),
            Self::Restoring => (7, RESTORING),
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
            Self::ScheduleFull { limit } => (20, limit),
            Self::ScheduleTooFar => (21, 0),
            Self::HeadersFull => (22, 0),
            // Clients that predate queues decode this as `TopicsFull`, which has the same code.
            Self::TopicFull => (8, 0),
            Self::NoRoomForAll => (8, 1),
            Self::Outdated => (23, 0),
            Self::NoSubjects => (24, 0),
            Self::SubjectsOverlap => (25, 0),
            Self::OptionsChanged => (26, 0),
            Self::Sealed => (27, 0),
            Self::OptionInUse => (28, 0),
            Self::NotCancellable => (34, 0),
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
            7 if detail == RESTORING => Self::Restoring,
            7 => Self::TopicExists,
            8 if detail == 0 => Self::TopicFull,
            8 if detail == 1 => Self::NoRoomForAll,
            23 => Self::Outdated,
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
            20 => Self::ScheduleFull { limit: detail },
            21 => Self::ScheduleTooFar,
            22 => Self::HeadersFull,
            24 => Self::NoSubjects,
            25 => Self::SubjectsOverlap,
            26 => Self::OptionsChanged,
            27 => Self::Sealed,
            28 => Self::OptionInUse,
            34 => Self::NotCancellable,
            _ => return None,
        };
        Some(refusal)
    }
}

impl Wire for Refusal {
    type Error = Malformed;

    fn size(&self) -> usize {
        17
    }

    fn write(&self, out: &mut BytesMut) {
        let (number, detail) = self.parts();
        out.put_u8(number);
        out.put_u64_le(detail);
        if let Self::TopicRemade { was, .. } = self {
            out.put_u64_le(*was);
        }
    }

    fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        let refusal = Self::from_parts(input.u8()?, input.u64()?).ok_or(Malformed)?;
        if let Self::TopicRemade { is, .. } = refusal {
            return Ok(Self::TopicRemade { was: input.u64()?, is });
        }
        Ok(refusal)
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
