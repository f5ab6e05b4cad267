//! Links between nodes: the handshake, pings, the ghost timeout and send queues.
//!
//! A link has two ends: a [`dialer`] on the node that connects, and the [`listener`] of the node that
//! has bound the address. It is up from the handshake until a goodbye, a ghost timeout, or a new
//! incarnation of the peer. `wiring` connects both ends to the rest of the core.
//!
//! Pure: time enters as `now`.

pub mod assembly;
pub mod dialer;
pub(crate) mod dialers;
mod handshake;
pub mod heartbeat;
pub(crate) mod held_replies;
pub mod identity;
mod lateness;
pub mod listener;
pub(crate) mod name_conflicts;
mod route_map;
pub mod send_queue;
pub(crate) mod silence;
mod suspension;
pub(crate) mod table;
pub mod tick_count;
pub mod trust;
pub(crate) mod unlinked;
pub mod view;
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
