//! The error and the traceback of a failed attempt, shortened to what the log accepts.

use zmesh_commands::log::consumers::failure::shortened;
use zmesh_commands::log::jobs::shortened_traceback;

/// Why an attempt has failed. Either part may be empty.
#[derive(Clone, Debug, Default)]
pub(super) struct FailureText {
    pub(super) error: String,
    pub(super) traceback: String,
}

impl FailureText {
    pub(super) fn new(error: &str, traceback: &str) -> Self {
        let traceback = shortened_traceback(traceback).to_owned();
        Self { error: shortened(error).to_owned(), traceback }
    }
}
