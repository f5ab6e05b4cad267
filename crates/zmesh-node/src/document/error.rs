//! Why a document was not read or changed.
//!
//! Pure.

use std::time::Duration;

use serde_json::Value;

use super::json::Unfit;
use crate::error::{Effect, ErrorCode};
use crate::kv;
use crate::node::HandlerError;

/// Why an operation on a document failed. [`effect`](Self::effect) tells whether the change may have been
/// made: that is unknown only for some errors of the store, and certain for all others.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Others changed the document so often that this change never came through. It was not made.
    #[error("others have changed the document all the time, for {within:?}")]
    Busy {
        /// How long it was tried.
        within: Duration,
    },
    /// Somebody else has changed the same part of the document since. The change was not made.
    #[error(transparent)]
    Conflict(Box<Conflict>),
    /// What lies in the store is no document. [`Documents::delete`](super::Documents::delete) removes it.
    #[error("the document in the store is damaged: {reason}")]
    Damaged {
        /// What is wrong.
        reason: String,
    },
    /// The patch is not one, or the name cannot be that of a document. Nothing was changed.
    #[error("{reason}")]
    Invalid {
        /// What is wrong.
        reason: String,
    },
    /// The patch does not fit the present document: a `test` fails, or a path leads nowhere. Nothing was
    /// changed.
    #[error("operation {operation} does not fit version {version}: {reason}")]
    Misfit {
        /// The number of the operation, from 0.
        operation: usize,
        /// The version of the document.
        version: u64,
        /// Why.
        reason: String,
    },
    /// This node has stopped. Nothing was changed.
    #[error("this node has stopped")]
    Stopped,
    /// The store could not be asked, refused, or did not answer in time.
    #[error(transparent)]
    Store(#[from] kv::Error),
    /// This handle holds as many documents as it may.
    #[error(
        "{documents_max} documents are open, and no more can be: drop those that are not needed"
    )]
    TooMany {
        /// The limit.
        documents_max: usize,
    },
    /// The document is not what the program expects.
    #[error("the document has another form: {reason}")]
    Type {
        /// What does not fit.
        reason: String,
    },
    /// The document would be too large or nested too deep, or is no JSON. Nothing was changed.
    #[error("the document would be {0}")]
    Unfit(#[from] Unfit),
    /// What has changed since this version is not known: it is too old, or the document has never had it.
    /// Nothing was changed.
    #[error("version {asked} cannot be compared with the present one, {present}")]
    VersionUnknown {
        /// The version on which the change was made.
        asked: u64,
        /// The present version; 0 if there is no document.
        present: u64,
    },
}

/// What a change lost to.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{from} has changed {} first, in version {version}", if path.is_empty() { "the document" } else { path })]
pub struct Conflict {
    /// The part of the document that both changes concern, as a JSON Pointer; empty for all of it.
    pub path: String,
    /// The node that was first.
    pub from: String,
    /// The version that it made; 0 if it deleted the document.
    pub version: u64,
    /// Its change, as JSON Patch.
    pub patch: Value,
}

impl Error {
    /// The stable code of this error.
    pub const fn code(&self) -> ErrorCode {
        match self {
            Self::Busy { .. } => ErrorCode::Busy,
            Self::Conflict(_) | Self::Misfit { .. } | Self::VersionUnknown { .. } => {
                ErrorCode::CasFailed
            }
            Self::Damaged { .. } => ErrorCode::Corrupt,
            Self::Invalid { .. }
            | Self::Type { .. }
            | Self::Unfit(Unfit::NotJson { .. } | Unfit::TooDeep) => ErrorCode::InvalidPayload,
            Self::Stopped => ErrorCode::ShuttingDown,
            Self::Store(error) => error.code(),
            Self::TooMany { .. } => ErrorCode::QuotaExceeded,
            Self::Unfit(Unfit::TooLarge { .. }) => ErrorCode::PayloadTooLarge,
        }
    }

    /// Whether the change may have been made, or may yet be made.
    pub const fn effect(&self) -> Effect {
        if let Self::Store(error) = self { error.effect() } else { Effect::None }
    }

    /// Whether the same operation may succeed later. Look at [`effect`](Self::effect) first.
    pub const fn is_retryable(&self) -> bool {
        if let Self::Store(error) = self {
            error.is_retryable()
        } else {
            self.code().is_retryable()
        }
    }
}

/// Handlers may use `?` on it.
impl From<Error> for HandlerError {
    fn from(error: Error) -> Self {
        Self::caused(&error)
    }
}
