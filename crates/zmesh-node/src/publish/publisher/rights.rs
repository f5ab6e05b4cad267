//! Which subscriptions the access policy lets a publisher serve.
//!
//! A subscription needs a rule that covers its whole pattern, so no message has to be checked. One
//! that is denied stays in the table but not in the index, and resumes when it is allowed.
//!
//! Pure.

use zmesh_base::{NodeId, SmallMap};
use zmesh_mesh::rights::permissions::Principal;
use zmesh_protocol::access::{Denied, Verb};
use zmesh_protocol::pattern::Pattern;

use super::{Publisher, SubscribedNode};

impl Publisher {
    /// Sets the linked nodes that the policy limits, after [`linked`](Self::linked). A node without
    /// a link is checked again when it returns.
    pub(in crate::publish) fn restrict(&mut self, restricted: SmallMap<NodeId, Principal>) {
        self.restricted = restricted;
        let is_outdated = |(node, peer): &(&NodeId, &SubscribedNode)| {
            peer.disconnected.is_none() && !peer.subscriber.is_same(&self.subscriber(node))
        };
        let outdated = self.peers.iter().filter(is_outdated).map(|(node, _)| node.clone());
        outdated.collect::<Vec<_>>().iter().for_each(|node| self.check_subscriptions(node));
    }

    /// Whether the policy limits a linked node that has subscriptions.
    pub(in crate::publish) fn has_restricted_subscriber(&self) -> bool {
        self.restricted.keys().any(|node| self.peers.contains_key(node))
    }

    /// Takes the denials since the last call.
    pub(in crate::publish) fn take_denials(&mut self) -> Vec<Denied> {
        std::mem::take(&mut self.denials)
    }

    /// Checks all subscriptions of a node again, if its rights may have changed.
    pub(super) fn check_subscriptions(&mut self, node: &NodeId) {
        let subscriber = self.subscriber(node);
        let peer = self.peers.get_mut(node).filter(|peer| !peer.subscriber.is_same(&subscriber));
        let Some(peer) = peer else { return };
        for (id, subscription) in &mut peer.subscriptions {
            let checked = subscriber.rights().check(Verb::Subscribe, &*subscription.pattern);
            let was_allowed = std::mem::replace(&mut subscription.is_allowed, checked.is_ok());
            match (checked, was_allowed) {
                (Err(denied), true) => {
                    self.index.remove(&subscription.pattern, &(node.clone(), *id));
                    self.denials.push(denied);
                }
                (Ok(()), false) => {
                    if let Ok(pattern) = Pattern::new(&subscription.pattern) {
                        self.index.insert(pattern, (node.clone(), *id));
                    }
                }
                (Err(_), false) | (Ok(()), true) => {}
            }
        }
        let is_allowed = |id| peer.subscriptions.get(&id).is_some_and(|it| it.is_allowed);
        peer.outbox.retain_subscriptions(is_allowed);
        peer.subscriber = subscriber;
    }

    fn subscriber(&self, node: &NodeId) -> Principal {
        self.restricted.get(node).cloned().unwrap_or_default()
    }
}
