//! The `[memory]` settings: the memory of the process.

use std::time::Duration;

use zmesh_base::limit::IDEMPOTENCY_TTL;
use zmesh_server::serve::memory_plan::{MESSAGE_BYTES_MIN, TOTAL_BYTES_MIN};

use crate::config::declare::settings;
use crate::config::rules::{at_least, within};
use crate::config::{Period, Size};

const SECOND: Period = Period(Duration::from_secs(1));
const YEAR: Period = Period(Duration::from_secs(365 * 24 * 60 * 60));

settings! {
    /// The memory of the process.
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

        /// The part of that memory which is for messages
        /// [default: a third, but 160MiB to 512MiB, or a fifth if that is more; at least 80MiB].
        ///
        /// A member gives messages at most five eighths. With larger values, the store holds less.
        /// With smaller values, large messages are refused sooner.
        #[arg(long = "memory-messages", env = "ZMESH_MEMORY_MESSAGES", value_name = "SIZE")]
        messages: Size, where at_least(Size(MESSAGE_BYTES_MIN));

        /// Time for which a write is not applied again under its idempotency key [default: 10m].
        ///
        /// The setting of the leader applies. With larger values, the keys take more memory, and new
        /// ones are refused sooner. With smaller values, a late retry may be applied twice.
        #[arg(long = "idempotency-ttl", env = "ZMESH_IDEMPOTENCY_TTL", value_name = "DURATION")]
        idempotency_ttl: Period = Period(IDEMPOTENCY_TTL), where within(SECOND..=YEAR);
    }
}

impl MemorySettings {
    /// The least memory in which a node can serve the largest value.
    pub const MIN: Size = Size(TOTAL_BYTES_MIN);
}
