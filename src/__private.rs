//! What the binary, the tests, the benches and the Python binding need. This is no API: any release
//! may change it.

#[cfg(feature = "cli")]
pub mod report;

#[cfg(feature = "server")]
pub use crate::serve::{
    builder::open_backup_target,
    files::{ADMIN_TOKEN_FILE, DEFAULT_DATA_DIR, RECORD_FILE, read_or_generate_keys},
    memory::fitting_limits,
};
pub use crate::values::has_ambiguous_unit;

/// The failure detection that the environment selects, for the commands of the binary.
///
/// # Errors
///
/// The first variable whose value is malformed.
pub fn heartbeat_from_env() -> Result<crate::Heartbeat, crate::env::InvalidVariable> {
    crate::env::heartbeat()
}
