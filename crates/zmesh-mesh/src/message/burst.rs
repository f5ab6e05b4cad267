//! A burst: a tick to several peers whose payload can be appended to until it is sent.
//!
//! The next caller to lock the core, including the driver, first queues the pending burst. So a
//! burst adds no delay, no message overtakes it, and its peers and their queue capacity cannot
//! change before it is queued.
//!
//! Pure.

use bytes::{Bytes, BytesMut};
use zmesh_base::{NodeId, Time};

use super::Message;
use crate::core::Core;
use crate::peers::RequiredLabel;

/// Maximum size of the payload part that all peers share.
pub(crate) const BURST_BYTES_MAX: usize = 48 << 10;

/// A tick to several peers that has not been queued yet.
#[derive(Debug)]
pub struct Burst {
    /// A system subject.
    pub subject: &'static str,
    /// Each peer, the label it must announce, and the start of its payload.
    pub heads: Vec<(NodeId, RequiredLabel, Bytes)>,
    /// The rest of the payload, shared by all peers.
    pub tail: BytesMut,
}

impl Burst {
    /// Whether every peer is linked and has queue capacity for a burst of the maximum size.
    pub(crate) fn fits<T>(&self, core: &Core<T>) -> bool {
        self.heads.iter().all(|(peer, announced, head)| {
            let bytes = self.subject.len() + head.len() + BURST_BYTES_MAX;
            core.peers().announces(peer.as_str(), announced) == Some(true)
                && core.has_capacity_for_tick(peer.as_str(), bytes, self.heads.len())
        })
    }

    pub(crate) fn send<T>(self, core: &mut Core<T>, now: Time) {
        for (peer, _, head) in &self.heads {
            let payload = [&head[..], &self.tail].concat();
            let sent = core.tick(now, peer.as_str(), Message::of_system(self.subject, &payload));
            debug_assert!(sent.is_ok(), "the burst fitted, and the core has not changed since");
        }
    }
}
