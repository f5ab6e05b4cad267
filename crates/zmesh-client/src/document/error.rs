//! Errors from reading or changing a document.
//!
//! Pure.

use std::time::Duration;

use serde_json::Value;
use zmesh_base::Effect;
use zmesh_base::error::ErrorCode;

use super::json::Unfit;
use crate::kv;

/// An error from a document operation. [`effect`](Self::effect) reports whether the change may have
/// been applied. Only some store errors leave the outcome unknown.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The change kept losing to other writers until the timeout. It was not applied.
    #[error("other writers kept changing the document for {within:?}")]
    Busy {
        /// How long the change was retried.
        within: Duration,
    },
    /// Another writer has changed the same part of the document. The change was not applied.
    #[error(transparent)]
    Conflict(Box<Conflict>),
    /// The stored data is not a valid document. [`Documents::delete`](super::Documents::delete)
    /// removes it.
    #[error("the document in the store is damaged: {reason}")]
    Damaged {
        /// The cause.
        reason: String,
    },
    /// The patch or the document name is invalid. Nothing was changed.
    #[error("{reason}")]
    Invalid {
        /// The cause.
        reason: String,
    },
    /// The patch does not apply to the current document: a `test` fails, or a path does not exist.
    /// Nothing was changed.
    #[error("operation {operation} does not apply to version {version}: {reason}")]
    Misfit {
        /// The index of the operation, starting at 0.
        operation: usize,
        /// The version of the document.
        version: u64,
        /// The cause.
        reason: String,
    },
    /// This node has stopped. Nothing was changed.
    #[error("this node has stopped")]
    Stopped,
    /// The store was unreachable, rejected the operation, or timed out.
    #[error(transparent)]
    Store(#[from] kv::Error),
    /// This handle has reached its limit of open documents.
    #[error(
        "the limit of {documents_max} open documents is reached: drop those that are not needed"
    )]
    TooMany {
        /// The limit.
        documents_max: usize,
    },
    /// The document does not match the requested type.
    #[error("the document does not match the expected type: {reason}")]
    Type {
        /// The mismatch.
        reason: String,
    },
    /// The document would be too large, too deeply nested, inexact, or not valid JSON. Nothing was
    /// changed.
    #[error("the document would be {0}")]
    Unfit(#[from] Unfit),
    /// The changes since the base version are unknown, because that version is too old or never
    /// existed. Nothing was changed.
    #[error("version {asked} cannot be compared with the current version, {present}")]
    VersionUnknown {
        /// The base version of the change.
        asked: u64,
        /// The current version, or 0 if the document does not exist.
        present: u64,
    },
}

/// The earlier change that a rejected change conflicts with.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{from} has changed {} first, in version {version}", if path.is_empty() { "the document" } else { path })]
pub struct Conflict {
    /// The part that both changes touch, as a JSON Pointer. Empty for the whole document.
    pub path: String,
    /// The node that made the earlier change.
    pub from: String,
    /// The version that the earlier change produced, or 0 if it deleted the document.
    pub version: u64,
    /// The earlier change, as a JSON Patch.
    pub patch: Value,
}

impl Error {
    /// Returns the stable code of this error.
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::Busy { .. } => ErrorCode::Busy,
            Self::Conflict(_) | Self::Misfit { .. } | Self::VersionUnknown { .. } => {
                ErrorCode::CasFailed
            }
            Self::Damaged { .. } => ErrorCode::Corrupt,
            Self::Invalid { .. }
            | Self::Type { .. }
            | Self::Unfit(Unfit::Inexact { .. } | Unfit::NotJson { .. } | Unfit::TooDeep) => {
                ErrorCode::InvalidPayload
            }
            Self::Stopped => ErrorCode::ShuttingDown,
            Self::Store(error) => error.code(),
            Self::TooMany { .. } => ErrorCode::QuotaExceeded,
            Self::Unfit(Unfit::TooLarge { .. }) => ErrorCode::PayloadTooLarge,
        }
    }

    /// Returns whether the change may have been applied, or may still be.
    pub const fn effect(&self) -> Effect {
        if let Self::Store(error) = self { error.effect() } else { Effect::None }
    }

    /// Returns whether the same operation may succeed later. Check [`effect`](Self::effect) before
    /// retrying.
    pub const fn is_retryable(&self) -> bool {
        if let Self::Store(error) = self {
            error.is_retryable()
        } else {
            !matches!(self, Self::Stopped) && self.code().is_retryable()
        }
    }
}
