//! Reasons why a consumer group rejects a command or query.
//!
//! Pure. A rejected command has no effect.

use crate::error::ErrorCode;

/// Why a consumer group operation was rejected. It had no effect.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The consumer group exists with different options.
    #[error("the consumer group exists with different options")]
    Differs,
    /// The consumer group has reached its limit of pending records.
    #[error("the consumer group has too many pending records")]
    Full,
    /// The consumer group name or consumer name is invalid.
    #[error("a name must be 1 to 255 ASCII letters, digits, dots, underscores or hyphens")]
    InvalidName,
    /// An option is out of range.
    #[error("a consumer group option is out of range")]
    InvalidOptions,
    /// The operation is malformed or lists too many records.
    #[error("malformed consumer group operation")]
    Malformed,
    /// The topic has no such consumer group.
    #[error("the topic has no such consumer group")]
    NoGroup,
    /// The consumer has left, timed out or been replaced.
    #[error("the consumer is not in the consumer group")]
    NotMember,
    /// The topic has reached its limit of consumer groups.
    #[error("the topic has too many consumer groups")]
    TooManyGroups,
    /// The consumer group has reached its limit of consumers.
    #[error("the consumer group has too many consumers")]
    TooManyMembers,
}

impl Refusal {
    /// All variants.
    #[doc(hidden)]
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

    /// The number that encodes the refusal in a response.
    pub(super) const fn number(self) -> u8 {
        match self {
            Self::Differs => 1,
            Self::Full => 2,
            Self::InvalidName => 3,
            Self::InvalidOptions => 4,
            Self::Malformed => 5,
            Self::NoGroup => 6,
            Self::NotMember => 7,
            Self::TooManyGroups => 8,
            Self::TooManyMembers => 9,
        }
    }

    pub(super) fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.number() == number)
    }
}
