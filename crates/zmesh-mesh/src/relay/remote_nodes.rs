//! The [`Mesh`] methods for remote nodes, which are reached without a direct link.

use std::collections::BTreeSet;

use bytes::Bytes;
use zmesh_base::{NodeId, Time, internals};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::labels::Labels;
use zmesh_protocol::subject::Subject;
use zmesh_transport::transport::Address;

use crate::error::TickError;
use crate::link::trust::NotDialed;
use crate::mesh::Mesh;
use crate::peers::{FarView, Linked, Remote, RequiredLabel};

#[internals]
impl Mesh {
    /// The nodes that this node reaches through a relay or a hub, and why, in the order of their ids.
    /// All sending methods reach them just like [`peers`](Self::peers).
    pub fn reachable(&self) -> Vec<FarView> {
        self.handle.shared.with(|core, _| core.reachable())
    }

    /// Updates the routes to remote nodes.
    pub(crate) fn set_remote(&self, changes: Vec<(NodeId, Option<Remote>)>) {
        if !changes.is_empty() {
            self.handle.shared.with(|core, now| core.set_remote(now, changes));
        }
    }

    /// Sends a system tick to several nodes, each of which must currently announce the given label.
    /// Each payload is a per-node head followed by the shared `tail`. The tail crosses each
    /// inter-site link only once.
    #[internal]
    pub(crate) fn system_spread(
        &self,
        subject: &Subject,
        heads: Vec<(NodeId, RequiredLabel, Bytes)>,
        tail: &Bytes,
        headers: &Headers,
    ) -> Vec<Result<(), TickError>> {
        self.handle.shared.with(|core, now| {
            if core.is_stopped() {
                return heads.iter().map(|_| Err(TickError::Stopped)).collect();
            }
            let is_announced = |(node, announced, _): &(NodeId, RequiredLabel, Bytes)| {
                core.peers().announces(node.as_str(), announced) == Some(true)
            };
            let there: Vec<bool> = heads.iter().map(is_announced).collect();
            let nodes: Vec<NodeId> = heads.iter().map(|(node, ..)| node.clone()).collect();
            let heads = heads.into_iter().zip(&there).filter(|(_, is_announced)| **is_announced);
            let heads = heads.map(|((node, _, head), _)| (node, head)).collect();
            let full = core.spread(now, subject, heads, tail, headers);
            let result =
                |(node, is_announced): (NodeId, bool)| match (is_announced, full.contains(&node)) {
                    (false, _) => Err(TickError::NoPeer { peer: node.to_string() }),
                    (true, true) => Err(TickError::Full { peer: node }),
                    (true, false) => Ok(()),
                };
            nodes.into_iter().zip(there).map(result).collect()
        })
    }

    /// Whether the allow-list permits `linked` to relay for `node`.
    pub(crate) fn trusts_relay(
        &self,
        linked: &NodeId,
        node: &NodeId,
        identity: Option<&str>,
    ) -> bool {
        self.handle.shared.with(|core, _| core.trusts_relay(linked, node, identity))
    }

    #[internal]
    pub(crate) fn has_peer_role(&self, linked: &NodeId) -> bool {
        self.handle.shared.read(|core| core.has_peer_role(linked))
    }

    /// Whether any node is reached through a relay.
    #[internal]
    pub(crate) fn has_remote(&self) -> bool {
        self.handle.shared.read(|core| core.peers().has_remote())
    }

    /// Dials a node of another site, and keeps the link.
    pub(crate) fn connect_outside(&self, address: Address) -> Result<(), NotDialed> {
        self.handle.shared.with(|core, now| core.connect_outside(now, address))
    }

    /// Until when to wait for the routes to the other nodes that only dial.
    #[internal]
    pub(crate) fn awaits_relay(&self) -> Option<Time> {
        self.handle.shared.with(|core, now| core.awaits_relay(now))
    }

    /// Whether this node needs relays although it listens.
    pub(crate) fn is_hidden_service(&self) -> bool {
        self.handle.shared.read(|core| core.is_hidden_service())
    }

    /// Whether this node follows relays from its start.
    pub(crate) fn follows_relays(&self) -> bool {
        self.handle.shared.read(|core| core.follows_relays())
    }

    pub(crate) fn set_routes_from(&self, neighbours: BTreeSet<NodeId>) {
        self.handle.shared.with(|core, _| core.set_routes_from(neighbours));
    }

    /// Calls `see` for each linked node, with the labels that a relay adds. Returns the
    /// [revision](Self::peers_revision) at which they were seen. `see` must not call the node.
    #[internal]
    pub(crate) fn for_each_linked(&self, mut see: impl FnMut(Linked<'_>, Labels)) -> u64 {
        self.handle.shared.with(|core, _| {
            core.neighbours().for_each(|link| see(link, core.relay_labels(&link)));
            core.peers().revision()
        })
    }
}
