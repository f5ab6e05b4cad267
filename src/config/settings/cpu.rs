//! The `[cpu]` settings: the threads of the process.

use crate::config::declare::settings;
use crate::config::rules::not_zero;

settings! {
    /// The threads of the process.
    #[command(next_help_heading = "CPU")]
    #[non_exhaustive]
    cpu: CpuSettings {
        /// Number of threads for the links and the Raft groups [default: half of the cores].
        ///
        /// The links and the store use one thread, and the log's Raft groups the others, at most one
        /// each. Ports and disk writes always have threads of their own.
        #[arg(long, env = "ZMESH_THREADS", value_name = "COUNT")]
        threads: u16, where not_zero;
    }
}
