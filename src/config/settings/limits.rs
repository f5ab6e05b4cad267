//! The `[limits]` settings: resource limits.

use crate::config::Size;
use crate::config::declare::settings;
use crate::config::rules::{not_zero, within};

settings! {
    /// Resource limits.
    #[command(next_help_heading = "Limits")]
    limits: LimitsSettings {
        /// Maximum payload size [default: 8MiB; at most 1GiB].
        ///
        /// Must be the same on all nodes. Larger values let one message block its link for longer
        /// and raise peak memory use. Smaller values force senders to split large data.
        #[arg(long, env = "ZMESH_PAYLOAD_MAX", value_name = "SIZE")]
        payload_max: Size = Size(8 << 20), where within(Size(1)..=Size(1 << 30));

        /// Maximum messages queued per peer, in each direction [default: 10000].
        ///
        /// With larger values, a slow peer uses more memory and receives older messages. With
        /// smaller values, bursts are rejected.
        #[arg(long, env = "ZMESH_QUEUE_MESSAGES", value_name = "COUNT")]
        queue_messages: u32 = 10_000, where not_zero;

        /// Maximum bytes queued per peer, in each direction
        /// [default: 64MiB; at least --payload-max].
        ///
        /// With larger values, a slow peer uses more memory. With smaller values, bursts are
        /// rejected.
        #[arg(long, env = "ZMESH_QUEUE_BYTES", value_name = "SIZE")]
        queue_bytes: Size = Size(64 << 20);

        /// Maximum bytes queued across all peers, in each direction
        /// [default: 1GiB; at least --queue-bytes].
        ///
        /// With larger values, many slow peers use more memory. With smaller values, they compete
        /// for queue space sooner.
        #[arg(long, env = "ZMESH_QUEUE_TOTAL", value_name = "SIZE")]
        queue_total: Size = Size(1 << 30);

        /// Maximum number of connected peers [default: 4096].
        ///
        /// Larger values allow more memory and file descriptors to be used. Smaller values limit
        /// the size of the mesh.
        #[arg(long, env = "ZMESH_PEERS_MAX", value_name = "COUNT")]
        peers_max: u32 = 4_096, where not_zero;

        /// Maximum number of nodes from other sites that use this node as their hub [default: 64].
        ///
        /// Larger values route more requests through this node. Nodes over the limit are sent to
        /// other hubs; with 0, all of them are.
        #[arg(long, env = "ZMESH_UPLINKS_MAX", value_name = "COUNT")]
        uplinks_max: u32 = 64;

        /// Maximum number of in-flight requests [default: 65536].
        ///
        /// Larger values use more memory when peers do not respond. With smaller values, bursts are
        /// rejected.
        #[arg(long, env = "ZMESH_IN_FLIGHT_MAX", value_name = "COUNT")]
        in_flight_max: u32 = 65_536, where not_zero;

        /// Maximum requests and ticks per second from one peer; also the burst size
        /// [default: no limit].
        ///
        /// Excess requests fail with BUSY; excess ticks are dropped and counted. Replication
        /// traffic between members is not limited.
        #[arg(long, env = "ZMESH_PEER_RATE", value_name = "COUNT")]
        peer_rate: u32, where not_zero;
    }
}
