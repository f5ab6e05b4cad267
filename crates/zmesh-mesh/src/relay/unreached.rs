//! The nodes that gossip lists, but to which no link comes up: behind NAT, a firewall or a load
//! balancer. While there are any, the node asks relays for routes.
//!
//! Pure: time enters as `now`.

use std::time::Duration;

use zmesh_base::{NodeId, SmallMap, Time, earliest};

use crate::discovery::TARGETS_MAX;

/// How long a dial may take, and how long at most while other links keep coming up.
const DIAL_WAIT: Duration = Duration::from_millis(600);
const DIAL_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long it may take to get a route to a node whose link has gone silent.
pub(super) const REROUTE_WAIT: Duration = Duration::from_secs(3);
/// A node that neither gossip nor a relay has named for this long is gone. Lists can be a minute apart.
const GONE_AFTER: Duration = Duration::from_secs(90);

#[derive(Debug, Default)]
pub(crate) struct Unreached {
    /// When each was first named, and when last.
    nodes: SmallMap<NodeId, (Time, Time)>,
    needs_relays: bool,
    check_at: Option<Time>,
    /// The last node whose link went silent, and when.
    ghost: Option<(NodeId, Time)>,
}

impl Unreached {
    pub(crate) fn listed(&mut self, now: Time, node: &NodeId) {
        if self.nodes.len() < TARGETS_MAX {
            let (_, last) = self.nodes.entry(node.clone()).or_insert((now, now));
            *last = now;
            self.check_at = earliest(self.check_at, Some(now + DIAL_WAIT));
        }
    }

    /// Records that a link to `node` has come up or ended.
    pub(crate) fn link_changed(&mut self, now: Time, node: &NodeId) {
        self.nodes.remove(node);
        if self.needs_relays {
            self.check_at = Some(now);
        }
    }

    /// Records that a link has gone silent. Gossip will show whether only its path has failed.
    pub(crate) fn went_silent(&mut self, now: Time, node: &NodeId) {
        self.ghost = Some((node.clone(), now));
    }

    /// Records that the link to a running node is broken, so that relays are asked immediately.
    pub(crate) fn broken(&mut self, now: Time, node: &NodeId) {
        self.went_silent(now, node);
        self.listed(now, node);
        self.needs_relays = true;
        self.check_at = Some(now);
    }

    /// The node that a relay may soon offer instead of a link, and until when.
    pub(crate) fn rerouting(&self, now: Time) -> Option<(&NodeId, Time)> {
        let (node, silent_at) = self.ghost.as_ref()?;
        let until = *silent_at + REROUTE_WAIT;
        (now < until).then_some((node, until))
    }

    pub(crate) fn nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.nodes.keys()
    }

    /// If a check is due, returns whether the node needs relays.
    pub(crate) fn poll(
        &mut self,
        now: Time,
        last_joined: Time,
        is_routed: impl Fn(&NodeId) -> bool,
    ) -> Option<bool> {
        self.check_at.take_if(|due| *due <= now)?;
        self.nodes.retain(|node, (_, last)| {
            if is_routed(node) {
                *last = now;
            }
            now < *last + GONE_AFTER
        });
        let first = self.nodes.values().map(|(first, _)| *first).min();
        // While other links keep coming up, the dial may only be waiting for its turn.
        let due =
            first.map(|first| (first.max(last_joined) + DIAL_WAIT).min(first + DIAL_WAIT_MAX));
        self.needs_relays = due.is_some_and(|due| self.needs_relays || due <= now);
        self.check_at = if self.needs_relays { Some(now + GONE_AFTER / 3) } else { due };
        Some(self.needs_relays)
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        self.check_at
    }
}
