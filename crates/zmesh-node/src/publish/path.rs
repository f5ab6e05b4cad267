//! Shell: Whether a message goes to its subscribers directly, or through a peer that publishes it.
//!
//! Python and the command line choose that by themselves, because some subscribers have no route to
//! a publisher that only dials: programs without tunnels, and nodes whose own allow-list accepts only
//! the relay.

use zmesh_base::NodeId;
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_mesh::message::recipients::DRAINING_LABEL;
use zmesh_mesh::peers::{REFUSES_LABEL, UNROUTED_LABEL, has_tunnels};

/// Maximum number of messages that a node relays concurrently.
pub(super) const RELAYED_MAX: usize = 1_024;

/// How a message reaches its subscribers.
pub(super) enum PublishPath {
    Direct,
    /// This peer publishes it.
    Via(Box<str>),
    /// The first message waits for the routes, which show whether it needs a peer.
    Undecided,
}

/// The peer that must publish for this node, if there may be such a subscriber.
pub(super) fn needed_relay(node: &Mesh) -> Option<NodeId> {
    // Every subscriber can dial a publisher that listens.
    if node.address().is_some() {
        return None;
    }
    let refuses_routes = node.labels().contains_key(REFUSES_LABEL);
    let mut relays = node.peers();
    relays.retain(|peer| {
        let may_relay =
            peer.address.is_some() && has_tunnels(&peer.labels) && node.has_peer_role(&peer.node);
        may_relay && (refuses_routes || peer.labels.contains_key(UNROUTED_LABEL))
    });
    let relay = relays.into_iter().min_by_key(|peer| peer.labels.contains_key(DRAINING_LABEL))?;
    Some(relay.node)
}
