//! The client side of consumer groups.

pub(crate) mod ages;
mod changes;
pub(in crate::log) mod claim;
pub(in crate::log) mod consumer;
pub(in crate::log) mod dead_letters;
pub mod delivery;
pub(in crate::log) mod error;
mod fetching;
pub(crate) mod group;
mod joined;
pub(crate) mod policy;
pub(crate) mod receipt;
mod recent;
pub(crate) mod worker;

use zmesh_commands::log::consumers::failure::shortened;
use zmesh_commands::log::jobs::shortened_traceback;

/// Why an attempt has failed. Either part may be empty.
#[derive(Clone, Debug, Default)]
struct FailureText {
    error: String,
    traceback: String,
}

impl FailureText {
    fn new(error: &str, traceback: &str) -> Self {
        let traceback = shortened_traceback(traceback).to_owned();
        Self { error: shortened(error).to_owned(), traceback }
    }
}
