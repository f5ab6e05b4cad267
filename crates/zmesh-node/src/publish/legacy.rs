//! Shell: When Python and the command line publish through a peer, as their releases always did.
//!
//! Some subscribers have no route to a publisher that only dials: those of the first releases, those
//! behind a relay without tunnels, and those whose own allow-list accepts only the relay.

use crate::id::NodeId;
use crate::node::{DRAINING_LABEL, LEGACY_LABEL, Node, PUBLISH_LABEL, REFUSES_LABEL, has_tunnels};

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
pub(super) fn relay(node: &Node) -> Option<NodeId> {
    if node.address().is_some() {
        return None;
    }
    let mut able = node.peers();
    able.retain(|it| {
        it.address.is_some()
            && it.labels.contains_key(PUBLISH_LABEL)
            && node.has_peer_role(&it.node)
    });
    let lacks_routes =
        node.labels().contains_key(REFUSES_LABEL) || !able.iter().any(|it| has_tunnels(&it.labels));
    able.retain(|it| lacks_routes || it.labels.contains_key(LEGACY_LABEL));
    able.into_iter().min_by_key(|it| it.labels.contains_key(DRAINING_LABEL)).map(|it| it.node)
}
