//! Reasons why a consumer group rejects a command or query.
//!
//! Pure. A rejected command has no effect.

use crate::codec::Wire;
use crate::error::ErrorCode;

/// Why a consumer group operation was rejected. It had no effect.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq, Wire, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The consumer group exists with different options.
    #[error("the consumer group exists with different options")]
    #[wire(tag = 1)]
    Differs,
    /// The consumer group has reached its limit of pending records.
    #[error("the consumer group has too many pending records")]
    #[wire(tag = 2)]
    Full,
    /// The consumer group name or consumer name is invalid.
    #[error("a name must be 1 to 255 ASCII letters, digits, dots, underscores or hyphens")]
    #[wire(tag = 3)]
    InvalidName,
    /// An option is out of range.
    #[error("a consumer group option is out of range")]
    #[wire(tag = 4)]
    InvalidOptions,
    /// The operation is malformed or lists too many records.
    #[error("malformed consumer group operation")]
    #[wire(tag = 5)]
    Malformed,
    /// The topic has no such consumer group.
    #[error("the topic has no such consumer group")]
    #[wire(tag = 6)]
    NoGroup,
    /// The consumer has left, timed out or been replaced.
    #[error("the consumer is not in the consumer group")]
    #[wire(tag = 7)]
    NotMember,
    /// The topic has reached its limit of consumer groups.
    #[error("the topic has too many consumer groups")]
    #[wire(tag = 8)]
    TooManyGroups,
    /// The consumer group has reached its limit of consumers.
    #[error("the consumer group has too many consumers")]
    #[wire(tag = 9)]
    TooManyMembers,
}

impl Refusal {
    /// All variants.
    pub const ALL: [Self; 9] = [
        Self::Differs,
        Self::Full,
        Self::InvalidName,
        Self::InvalidOptions,
        Self::Malformed,
        Self::NoGroup,
        Self::NotMember,
        Self::TooManyGroups,
        Self::TooManyMembers,
    ];

    /// The stable error code.
    pub const fn code(self) -> ErrorCode {
        match self {
            Self::Differs => ErrorCode::GroupDiffers,
            Self::Full => ErrorCode::GroupFull,
            Self::InvalidName | Self::InvalidOptions | Self::Malformed => ErrorCode::InvalidPayload,
            Self::NoGroup => ErrorCode::GroupNotFound,
            Self::NotMember => ErrorCode::NotInGroup,
            Self::TooManyGroups | Self::TooManyMembers => ErrorCode::GroupLimit,
        }
    }
}
