//! Shell: When Python and the command line publish through a peer, as their releases always did.
//!
//! Some subscribers have no route to a publisher that only dials: those of the first releases, those
//! behind a relay without tunnels, and those whose own allow-list accepts only the relay. And a
//! subscriber that pauses cannot send its subscriptions to a script that has just started, whereas
//! a peer already has them.

use std::time::Duration;

use crate::id::NodeId;
use crate::node::{DRAINING_LABEL, LEGACY_LABEL, Node, PUBLISH_LABEL, REFUSES_LABEL, has_tunnels};

/// How long the first direct message waits after the last one through a peer, so that it does not
/// overtake those that the subscriber has yet to read.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(1);
/// Maximum number of messages that a node relays concurrently.
pub(super) const RELAYED_MAX: usize = 1_024;

/// How a message reaches its subscribers.
pub(super) enum PublishPath {
    Direct,
    /// This peer publishes it.
    Via(Box<str>),
    /// Through a peer if a subscriber stays silent. A node that has published directly does not
    /// change back for that, since its messages could overtake each other.
    Undecided,
}

/// The peer that must publish for this node, if there may be such a subscriber. The `silent` nodes
/// have not sent their subscriptions in time.
pub(super) fn relay(node: &Node, silent: &[NodeId]) -> Option<NodeId> {
    if node.address().is_some() {
        return None;
    }
    let mut able = node.peers();
    able.retain(|it| {
        it.address.is_some()
            && it.labels.contains_key(PUBLISH_LABEL)
            && node.has_peer_role(&it.node)
            && !silent.contains(&it.node)
    });
    let lacks_routes =
        node.labels().contains_key(REFUSES_LABEL) || !able.iter().any(|it| has_tunnels(&it.labels));
    able.retain(|it| lacks_routes || !silent.is_empty() || it.labels.contains_key(LEGACY_LABEL));
    able.into_iter().min_by_key(|it| it.labels.contains_key(DRAINING_LABEL)).map(|it| it.node)
}
