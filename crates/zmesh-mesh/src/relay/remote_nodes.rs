//! The [`Mesh`] methods for remote nodes, which are reached without a direct link.

use std::collections::BTreeSet;

use bytes::Bytes;
use zmesh_base::{NodeId, Time, internals};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::labels::Labels;
use zmesh_transport::transport::Address;

use crate::error::TickError;
use crate::link::trust::NotDialed;
use crate::mesh::Mesh;
use crate::message::Message;
use crate::peers::{FarView, Linked, REFUSES_LABEL, Remote, RequiredLabel};

/// One recipient of a tick for several nodes.
#[derive(Debug)]
pub struct SpreadHead<'a> {
    /// Its id.
    pub node: &'a NodeId,
    /// The label that it must announce at the time.
    pub announced: &'a RequiredLabel,
    /// The start of its payload.
    pub head: Vec<u8>,
}

#[internals]
impl Mesh {
    /// The nodes that this node reaches through a relay or a hub, and why, in the order of their ids.
    /// All sending methods reach them just like [`peers`](Self::peers).
    pub fn reachable(&self) -> Vec<FarView> {
        self.handle.shared.with(|core, _| core.reachable())
    }

    /// The relay of a node without a link, unless the node refuses routes.
    #[internal]
    pub(crate) fn relay_of(&self, node: &NodeId) -> Option<NodeId> {
        self.handle.shared.read(|core| {
            let peers = core.peers();
            let is_relayed = peers.reached(node).is_none() && !peers.has_label(node, REFUSES_LABEL);
            let relay = peers.via(node).filter(|_| is_relayed)?;
            let current =
                core.tunnels.current_path(node).and_then(|(link, _)| core.links.peer(link));
            Some(current.unwrap_or(relay).clone())
        })
    }

    /// Updates the routes to remote nodes.
    pub(crate) fn set_remote(&self, changes: Vec<(NodeId, Option<Remote>)>) {
        if !changes.is_empty() {
            self.handle.shared.with(|core, now| core.set_remote(now, changes));
        }
    }

    /// Sends a system tick to several nodes, and returns the result for each. Its payload is a head
    /// for the node, followed by `tail`, which crosses each link between sites once.
    ///
    /// This is how a [pending batch](Self::begin_batch) is sent, so it does not wait for that.
    #[internal]
    pub(crate) fn system_spread(
        &self,
        subject: &str,
        heads: &[SpreadHead<'_>],
        tail: &Bytes,
        headers: &Headers,
    ) -> Vec<Result<(), TickError>> {
        let tick = Message { headers, ..Message::of_system_tail(subject, tail) };
        self.handle.shared.with(|core, now| core.spread(now, tick, heads))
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

    /// Dials a node of another site, and keeps the link.
    pub(crate) fn connect_outside(&self, address: Address) -> Result<(), NotDialed> {
        self.handle.shared.with(|core, now| core.connect_outside(now, address))
    }

    /// Until when to wait for the routes to the other nodes that only dial.
    #[internal]
    pub(crate) fn awaits_relay(&self) -> Option<Time> {
        self.handle.shared.with(|core, now| core.awaits_relay(now))
    }

    /// Waits while the node [awaits](Self::awaits_relay) routes.
    #[internal]
    pub(crate) async fn routes_learned(&self) {
        let learned = self.handle.shared.wait_while(|core, now| {
            let until = core.awaits_relay(now)?;
            Some(core.isolation.listing_until(now).map_or(until, |listed| listed.min(until)))
        });
        learned.await;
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
        self.handle.shared.moved();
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
