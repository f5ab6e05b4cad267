//! Gossip about discoverable nodes, which are dialed like peers but must not be trusted like them.
//!
//! A node without an allow-list trusts every address in gossip. So these nodes travel in a second
//! list, which earlier releases skip, and such a node remembers which keys came from that list.

use std::collections::{BTreeMap, BTreeSet};

use super::Core;
use crate::id::NodeId;
use crate::keys::{PublicKey, Role};
use crate::link::discovery::TARGETS_MAX;
use crate::link::trust::Trust;
use crate::protocol::system::{self, KnownPeer, KnownPeers};

/// The discoverable nodes that a node without an allow-list has heard of, by key.
pub(super) type Discoverable = BTreeMap<PublicKey, NodeId>;

impl<T> Core<T> {
    /// Encodes gossip, with the nodes that are not peers in the second list.
    pub(super) fn encode_gossip(&self, known: &KnownPeers) -> Vec<u8> {
        let is_peer = |it: &&KnownPeer| self.role_of(it.address.key().as_ref()) == Role::Peer;
        let (peers, discoverable): (Vec<_>, Vec<_>) = known.peers.iter().partition(is_peer);
        system::encode_gossip(&peers, &discoverable)
    }

    /// Appends the second list in `payload` to the gossip of a peer.
    pub(super) fn add_discoverable(&mut self, known: &mut KnownPeers, payload: &[u8]) {
        let nodes = system::discoverable(payload);
        if matches!(self.settings.trust, Trust::Told) {
            if self.discoverable.len() > TARGETS_MAX {
                // A key that discovery has forgotten can only return with the second list.
                let keys: BTreeSet<_> = self.discovery.keys().collect();
                self.discoverable.retain(|key, _| keys.contains(key));
            }
            for key in known.peers.iter().filter_map(|peer| peer.address.key()) {
                self.discoverable.remove(&key);
            }
            let keyed = nodes.iter().filter_map(|it| Some((it.address.key()?, it.node.clone())));
            self.discoverable.extend(keyed);
        }
        known.peers.extend(nodes);
    }
}
