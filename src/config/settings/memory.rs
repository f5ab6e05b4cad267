//! The `[memory]` settings: the memory of the process.

use zmesh_server::serve::memory_plan::TOTAL_BYTES_MIN;

use crate::config::Size;
use crate::config::declare::settings;
use crate::config::rules::at_least;

settings! {
    /// The memory of the process. This group is not a field of [`Settings`](super::Settings): see
    /// [`Written::with_memory`](crate::config::Written::with_memory).
    #[command(next_help_heading = "Memory")]
    #[non_exhaustive]
    memory: MemorySettings {
        /// Memory that the node may use, for its store and for messages
        /// [default: the limit of its cgroup, otherwise the machine's memory; at least 128MiB].
        ///
        /// Queue limits are lowered to fit, and requests and replies that do not fit wait or are
        /// refused. The store's limits are lowered to fit the smallest member; a limit from
        /// `zmesh kv limits` that contradicts this setting is an error. With smaller values, the
        /// store holds less, and bursts of large messages are refused sooner.
        #[arg(long = "memory-max", env = "ZMESH_MEMORY_MAX", value_name = "SIZE")]
        max: Size, where at_least(MemorySettings::MIN);
    }
}

impl MemorySettings {
    /// The least memory in which a node can serve the largest value.
    pub const MIN: Size = Size(TOTAL_BYTES_MIN);
}
