//! A tick to several peers whose payload grows until it has to leave.
//!
//! Whatever uses the core next, the driver included, queues the tick first. So it waits for nothing, nothing
//! overtakes it, and its peers and the room in their queues are still those of its beginning.
//!
//! Pure.

use bytes::{Bytes, BytesMut};

use super::core::{Core, Message};
use super::peers::Announced;
use crate::id::NodeId;
use crate::time::Time;

/// The most bytes that all peers get alike.
pub(super) const BURST_BYTES_MAX: usize = 48 << 10;

/// See the [module](self).
#[derive(Debug)]
pub(crate) struct Burst {
    /// A subject of the system.
    pub(crate) subject: &'static str,
    /// Each peer, what it must announce, and how its payload begins.
    pub(crate) heads: Vec<(NodeId, Announced, Bytes)>,
    /// How the payloads of all go on.
    pub(crate) tail: BytesMut,
}

impl Burst {
    /// Whether every peer is linked, and has room for it at its largest.
    pub(super) fn fits<T>(&self, core: &Core<T>) -> bool {
        self.heads.iter().all(|(peer, announced, head)| {
            let bytes = self.subject.len() + head.len() + BURST_BYTES_MAX;
            core.peers().announces(peer.as_str(), announced) == Some(true)
                && core.takes_tick(peer.as_str(), bytes, self.heads.len())
        })
    }

    pub(super) fn send<T>(self, core: &mut Core<T>, now: Time) {
        for (peer, _, head) in &self.heads {
            let payload = [&head[..], &self.tail].concat();
            let sent = core.tick(now, peer.as_str(), Message::of_system(self.subject, &payload));
            debug_assert!(sent.is_ok(), "it did fit, and the core is unchanged");
        }
    }
}
