//! The links of one node, with the rate of its messages on each.
//!
//! Pure.

use std::collections::BTreeMap;

use crate::id::NodeId;
use crate::status::Overview;

/// The links of a node.
#[derive(Debug, Default)]
pub(super) struct NodeLinks {
    incarnation: String,
    /// The node's uptime in seconds.
    uptime: f64,
    links: BTreeMap<NodeId, LinkCounts>,
}

#[derive(Debug)]
struct LinkCounts {
    via: Option<NodeId>,
    sent: u32,
    /// The uptime and the count at the last two steps, older first.
    earlier: [(f64, u32); 2],
}

impl NodeLinks {
    /// Applies a report of the node.
    pub(super) fn update(&mut self, report: &Overview) {
        let mut known = std::mem::take(&mut self.links);
        if self.incarnation != report.status.incarnation {
            self.incarnation.clone_from(&report.status.incarnation);
            known.clear();
        }
        self.uptime = report.status.uptime_seconds;
        let direct = report.status.peers.iter().map(|it| (&it.node, None));
        let relayed = report.remote.iter().filter(|it| report.sent_to.contains_key(&it.node));
        for (peer, via) in direct.chain(relayed.map(|it| (&it.node, Some(it.via.clone())))) {
            let sent = report.sent_to.get(peer).copied().unwrap_or(0);
            // A new link counts from 0.
            let before = known.remove(peer).filter(|it| it.sent <= sent);
            let earlier = before.map_or([(self.uptime, sent); 2], |it| it.earlier);
            self.links.insert(peer.clone(), LinkCounts { via, sent, earlier });
        }
    }

    /// Ends a step of the history. The rates then cover the time since the previous one.
    pub(super) fn step(&mut self) {
        for link in self.links.values_mut() {
            link.earlier = [link.earlier[1], (self.uptime, link.sent)];
        }
    }

    /// Each peer, the relay that leads to it, and the messages per second to it.
    pub(super) fn rates(&self) -> impl Iterator<Item = (&NodeId, Option<&NodeId>, f64)> {
        self.links.iter().map(|(peer, LinkCounts { via, sent, earlier: [(then, before), _] })| {
            let seconds = self.uptime - then;
            let rate = if seconds > 0.0 { f64::from(sent - before) / seconds } else { 0.0 };
            (peer, via.as_ref(), rate)
        })
    }
}
