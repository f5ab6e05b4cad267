//! One link between two nodes: who dials, who listens, when the other side is gone, and what is queued.
//!
//! A node dials the addresses that [`discovery`] chooses, and is dialed by others. On either side a link is
//! up from the [greeting] until goodbye, silence, or another incarnation of the peer.
//!
//! Pure: time enters as `now`.

#[doc(hidden)]
pub mod assembly;
pub mod dialer;
pub mod discovery;
pub mod greeting;
mod heartbeat;
pub mod listener;
#[doc(hidden)]
pub mod rate;
#[doc(hidden)]
pub mod send_queue;
#[doc(hidden)]
pub mod tick_count;
pub mod trust;

/// Who dialed whom.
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
