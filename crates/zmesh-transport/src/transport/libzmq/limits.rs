//! The limit of open file descriptors.

use zmesh_base::platform::process::raise_descriptor_limit;

/// A node warns if the limit is below this; a link uses about four descriptors.
const DESCRIPTORS_WANTED: u64 = 1_024;

/// Raises the soft limit of open file descriptors to the hard limit, and returns the resulting
/// limit.
///
/// Call it once at process start. libzmq handles descriptor exhaustion badly: it retries `accept`
/// in a loop.
pub fn check_descriptors() -> u64 {
    let descriptors = raise_descriptor_limit();
    if descriptors < DESCRIPTORS_WANTED {
        tracing::warn!(descriptors, wanted = DESCRIPTORS_WANTED, "low file descriptor limit");
    }
    descriptors
}
