//! The links of one node, with the rate of its messages on each.
//!
//! Pure.

use std::collections::BTreeMap;

use crate::id::NodeId;
use crate::status::{LinkView, Overview};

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
        for (peer, LinkView { sent, via, .. }) in report.links.clone() {
            // A new link counts from 0.
            let before = known.remove(&peer).filter(|it| it.sent <= sent);
            let earlier = before.map_or([(self.uptime, sent); 2], |it| it.earlier);
            self.links.insert(peer, LinkCounts { via, sent, earlier });
        }
    }

    /// Ends a step of the history. The rates then cover the time since the previous one.
    pub(super) fn step(&mut self) {
        for link in self.links.values_mut() {
            link.earlier = [link.earlier[1], (self.uptime, link.sent)];
        }
    }

    /// Each peer, the relay that leads to it, and the messages per second to it.
    pub(super) fn rates(&self) -> impl Iterator<Item = (&NodeId, Option<&NodeId>, Option<f64>)> {
        self.links.iter().map(|(peer, LinkCounts { via, sent, earlier: [(then, before), _] })| {
            let seconds = self.uptime - then;
            let rate = (seconds > 0.0).then(|| f64::from(sent - before) / seconds);
            (peer, via.as_ref(), rate)
        })
    }
}
