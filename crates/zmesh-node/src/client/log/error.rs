//! The errors of the log as those of a handler.

pub use zmesh_commands::log::Error;

use crate::node::HandlerError;

/// Allows `?` in handlers.
impl From<Error> for HandlerError {
    fn from(error: Error) -> Self {
        Self::caused(&error)
    }
}
