//! The errors of the store as those of a handler.

pub use zmesh_commands::kv::Error;

use crate::node::HandlerError;

/// Allows `?` in handlers.
impl From<Error> for HandlerError {
    fn from(error: Error) -> Self {
        Self::caused(&error)
    }
}
