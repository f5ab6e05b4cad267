//! The limit of open file descriptors.

use zmesh_base::platform::process::raise_descriptor_limit;

/// Below this many a node warns: a link takes about four descriptors.
const DESCRIPTORS_WANTED: u64 = 1_024;

/// Raises the limit of open descriptors as far as the system allows, and returns it.
///
/// Call it once when the process starts. libzmq does not recover well from a lack of descriptors:
/// it tries to accept again and again.
pub fn check_descriptors() -> u64 {
    let descriptors = raise_descriptor_limit();
    if descriptors < DESCRIPTORS_WANTED {
        tracing::warn!(descriptors, wanted = DESCRIPTORS_WANTED, "few open descriptors allowed");
    }
    descriptors
}
