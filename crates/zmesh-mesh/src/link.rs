//! Links between nodes: dialing, listening, failure detection and send queues.
//!
//! A node dials the addresses that [`discovery`] chooses, and is dialed by others. On either side a
//! link is up from the [handshake] until a goodbye, a heartbeat timeout, or a new
//! incarnation of the peer.
//!
//! Pure: time enters as `now`.

#[doc(hidden)]
pub mod assembly;
pub mod dialer;
pub mod discovery;
pub mod handshake;
mod heartbeat;
pub mod listener;
#[doc(hidden)]
pub mod rate;
mod route_map;
#[doc(hidden)]
pub mod send_queue;
#[doc(hidden)]
pub mod tick_count;
pub mod trust;

/// The path from which the examples of 0.4.0 import the heartbeat settings.
pub mod greeting {
    pub use super::heartbeat::Heartbeat;
}

/// Which side of a link dialed.
#[derive(
    Clone, Copy, Debug, Eq, Hash, PartialEq, serde::Deserialize, serde::Serialize, Ord, PartialOrd,
)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    /// The peer dialed us.
    Downstream,
    /// We dialed the peer.
    Upstream,
}
