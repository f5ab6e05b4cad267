//! What the binary, the tests, the benches and the Python binding need. This is no API: any release
//! may change it.

pub use zmesh_transport::__private::KEY_NOT_ALLOWED;

#[cfg(feature = "server")]
pub use crate::serve::{
    builder::open_backup_target,
    files::{ADMIN_TOKEN_FILE, DEFAULT_DATA_DIR, RECORD_FILE, read_or_generate_keys},
    memory::fitting_limits,
};
pub use crate::values::has_ambiguous_unit;
pub use zmesh_node::__private::{
    Discarding, JobHandler, MirrorRequest, Turns, WorkerLane, discarded_by, discarding, fail_job,
    first_policy, ghost_timeout, has_peers, health_of, job_lost, queue_options_to_change,
    recipients, split_job_payload, start_worker, timing, via_relay_if_needed, workers_of,
};
pub use zmesh_protocol::codec::{Row, Wire};

/// The failure detection that the environment selects, for the commands of the binary.
///
/// # Errors
///
/// The first variable whose value is malformed.
pub fn heartbeat_from_env() -> Result<crate::link::greeting::Heartbeat, crate::env::InvalidVariable>
{
    crate::env::heartbeat()
}
