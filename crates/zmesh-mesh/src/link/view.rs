//! What a node reports about its link or tunnel to another node.
//!
//! Pure. The counts are the sequence numbers of the links, so they cost a message nothing.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use zmesh_base::{NodeId, Time};

use crate::core::Core;
use crate::relay::tunnels::tunnel_of;

/// The traffic to one node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct LinkView {
    /// The number of messages to it on the current links, modulo 2³².
    pub sent: u32,
    /// The first relay, unless the link is direct.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<NodeId>,
    /// Whether nothing has arrived on a direct link for half of the ghost timeout.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_silent: bool,
}

impl<T> Core<T> {
    pub(crate) fn link_views(&self, now: Time) -> BTreeMap<NodeId, LinkView> {
        let mut views = BTreeMap::new();
        for (route, link) in self.queues().all() {
            let Some(peer) = &link.peer else { continue };
            let is_direct = self.peers.route(peer.as_str()).is_some();
            let first = tunnel_of(route).and_then(|id| self.tunnels.link_of(id));
            let via = first.and_then(|first| self.queues().peek(first)?.peer.clone());
            if is_direct || via.is_some() {
                let new =
                    LinkView { sent: 0, via: via.filter(|_| !is_direct), is_silent: is_direct };
                let view = views.entry(peer.clone()).or_insert(new);
                view.sent = view.sent.wrapping_add(link.upcoming_sequence());
                view.is_silent &= now > link.heard + self.ghost_timeout() / 2;
            }
        }
        views
    }
}
