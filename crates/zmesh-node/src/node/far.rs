//! What a node knows of nodes that it has no link to.

use bytes::Bytes;

use super::peers::{Announced, Far, FarView, Linked};
use super::{Node, TickError, core};
use crate::id::NodeId;
use crate::link::trust::NotDialed;
use crate::protocol::envelope::Subject;
use crate::protocol::headers::Headers;
use crate::protocol::system::Labels;
use crate::transport::Address;

impl Node {
    /// The nodes of other sites that this one reaches through a hub, in the order of their ids. All calls that send
    /// something reach them as they reach [`peers`](Self::peers).
    pub fn reachable(&self) -> Vec<FarView> {
        self.handle.shared.with(|core, _| core.peers().far().collect())
    }

    /// Takes through whom nodes are reached that have no link.
    pub(crate) fn set_far(&self, changes: Vec<(NodeId, Option<Far>)>) {
        if !changes.is_empty() {
            self.handle.shared.with(|core, _| core.set_far(changes));
        }
    }

    /// Sends a tick of the system to several nodes, each of which must announce something at that moment. Their payloads
    /// have different heads and the same tail, which crosses each line to another site once.
    pub(crate) fn system_spread(
        &self,
        subject: &Subject,
        heads: Vec<(NodeId, Announced, Bytes)>,
        tail: &Bytes,
        headers: &Headers,
    ) -> Vec<Result<(), TickError>> {
        self.handle.shared.with(|core, now| {
            if core.is_stopped() {
                return heads.iter().map(|_| Err(TickError::Stopped)).collect();
            }
            let is_there = |(node, announced, _): &(NodeId, Announced, Bytes)| {
                core.peers().announces(node.as_str(), announced) == Some(true)
            };
            let there: Vec<bool> = heads.iter().map(is_there).collect();
            let nodes: Vec<NodeId> = heads.iter().map(|(node, ..)| node.clone()).collect();
            let heads = heads.into_iter().zip(&there).filter(|(_, is_there)| **is_there);
            let heads = heads.map(|((node, _, head), _)| (node, head)).collect();
            let full = core.spread(now, subject, heads, tail, headers);
            let result = |(node, is_there): (NodeId, bool)| match (is_there, full.contains(&node)) {
                (false, _) => Err(TickError::NoPeer { peer: node.to_string() }),
                (true, true) => Err(TickError::Full { peer: node }),
                (true, false) => Ok(()),
            };
            nodes.into_iter().zip(there).map(result).collect()
        })
    }

    /// Whether a linked node may lead to these: the allow-list says who speaks for whom.
    pub(crate) fn may_speak_for(&self, linked: &NodeId, node: &NodeId) -> bool {
        self.handle.shared.with(|core, _| core.may_speak_for(linked, node))
    }

    /// Whether some nodes are reached through others.
    pub(crate) fn has_far(&self) -> bool {
        self.handle.shared.read(|core| core.peers().has_far())
    }

    /// Dials a node of another site, and keeps the link.
    pub(crate) fn connect_outside(&self, address: Address) -> Result<(), NotDialed> {
        self.handle.shared.with(|core, now| core.connect_outside(now, address))
    }

    /// Calls `see` for each linked node, and returns the [revision](Self::peers_revision) at which they were seen.
    /// `see` must not call the node.
    pub(crate) fn look_at_linked(&self, see: impl FnMut(Linked<'_>)) -> u64 {
        self.handle.shared.with(|core, _| {
            core.neighbours().for_each(see);
            core.peers().revision()
        })
    }
}

/// The labels that other sites are told.
pub(crate) fn for_other_sites(labels: &Labels) -> Labels {
    core::for_other_sites(labels)
}
