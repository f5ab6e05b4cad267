//! Errors of the administrator's operations.

use zmesh_base::Effect;
use zmesh_base::error::ErrorCode;
use zmesh_client::kv;
use zmesh_protocol::access::Rejected;

/// Why an operation on the policy failed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No token could be generated. Nothing was changed.
    #[error("the system's random number generator failed: {0}")]
    NoRandomness(String),
    /// The change does not fit the policy. Nothing was changed.
    #[error(transparent)]
    Rejected(#[from] Rejected),
    /// The store was unreachable, has a feature level that is too low, or does not accept this
    /// node as an administrator.
    #[error(transparent)]
    Store(#[from] kv::Error),
}

impl Error {
    /// The stable code of this error.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Rejected(Rejected::Conflict(_)) => ErrorCode::CasFailed,
            Self::Rejected(Rejected::NotFound(_)) => ErrorCode::NotFound,
            Self::Rejected(Rejected::TooLarge) => ErrorCode::QuotaExceeded,
            Self::NoRandomness(_) | Self::Rejected(_) => ErrorCode::Refused,
            Self::Store(error) => error.code(),
        }
    }

    /// Whether the change may have taken effect, or still may.
    pub const fn effect(&self) -> Effect {
        match self {
            Self::NoRandomness(_) | Self::Rejected(_) => Effect::None,
            Self::Store(error) => error.effect(),
        }
    }
}
