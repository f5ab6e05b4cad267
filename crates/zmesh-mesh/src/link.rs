//! Links between nodes: dialing, listening, failure detection and send queues.
//!
//! A node dials the addresses that [`discovery`](crate::discovery) chooses, and is dialed by others. On either side a
//! link is up from the [handshake] until a goodbye, a heartbeat timeout, or a new
//! incarnation of the peer.
//!
//! Pure: time enters as `now`.

#[doc(hidden)]
pub mod assembly;
pub mod dialer;
pub(super) mod dialers;
mod handshake;
pub mod heartbeat;
pub(super) mod held_replies;
pub mod identity;
pub mod listener;
pub(crate) mod name_conflicts;
mod route_map;
#[doc(hidden)]
pub mod send_queue;
pub(crate) mod silence;
pub(super) mod table;
#[doc(hidden)]
pub mod tick_count;
pub mod trust;
pub(crate) mod unlinked;
mod wiring;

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
