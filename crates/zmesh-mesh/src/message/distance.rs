//! How far away each reachable node is. Queue groups and calls prefer the nearest.

use zmesh_base::{Incarnation, NodeId, SmallSet, internals};
use zmesh_protocol::labels::Labels;

use super::peer_choice::ZONE_LABEL;
use super::recipients::DRAINING_LABEL;
use crate::mesh::Mesh;
use crate::peers::UPLINK_LABEL;
use crate::rights::permissions::Principal;

/// How far another node is from this one; nearer sorts first.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct Distance {
    /// Whether the node is outside our zone.
    pub is_other_zone: bool,
    /// Whether the node is outside our site.
    pub is_other_site: bool,
}

/// A node that messages can be sent to.
#[derive(Clone, Copy, Debug)]
pub struct Reach {
    pub(crate) incarnation: Incarnation,
    /// How far away the node is.
    pub distance: Distance,
    /// Whether it is in this site, and reached through a relay.
    pub is_relayed: bool,
    pub(crate) is_draining: bool,
}

#[internals]
impl Mesh {
    /// Calls `see` for each linked or remote node, with its rights if the policy limits it. Returns
    /// the [revision](Self::peers_revision) at which they were seen. `see` must not call the node.
    #[internal]
    pub(crate) fn for_each_reachable(
        &self,
        mut see: impl FnMut(&NodeId, &Labels, Reach, Option<Principal>),
    ) -> u64 {
        self.handle.shared.read(|core| {
            let zone = core.identity().labels.get(ZONE_LABEL);
            let site = core.neighbours().filter(|link| link.uplink.is_none());
            let site = site.filter(|link| !link.labels.contains_key(UPLINK_LABEL));
            let site: SmallSet<&NodeId> = site.map(|link| link.node).collect();
            for (node, labels) in core.peers().announcing() {
                let Some(incarnation) = core.peers().labels_of(node) else { continue };
                let is_relayed = core.peers().relayed_identity(node).is_some();
                let distance = Distance {
                    is_other_zone: zone.is_some() && labels.get(ZONE_LABEL) != zone,
                    is_other_site: !site.contains(node) && !is_relayed,
                };
                let is_draining = labels.contains_key(DRAINING_LABEL);
                let reach = Reach { incarnation, distance, is_relayed, is_draining };
                see(node, labels, reach, core.restricted(node.as_str()));
            }
            core.peers().revision()
        })
    }

    /// This node as a recipient of its own messages.
    pub(crate) fn own_reach(&self) -> Reach {
        let incarnation = self.incarnation();
        let is_draining = self.is_draining();
        Reach { incarnation, distance: Distance::default(), is_relayed: false, is_draining }
    }
}
