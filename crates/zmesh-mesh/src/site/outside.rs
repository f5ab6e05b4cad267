//! Links to other sites. Such a link is the only connection between two sites: neither site dials
//! the other's nodes or learns their addresses, since most would be unreachable.

use std::sync::Arc;

use zmesh_base::Time;
use zmesh_protocol::labels::{LABELS_MAX, Labels};
use zmesh_transport::transport::{Address, LinkId, Route};

use crate::core::Core;
use crate::discovery;
use crate::link::identity::{Identity, PeerInfo};
use crate::link::trust::NotDialed;
use crate::peers::{HUB_POLICY_LABEL, Linked, PUBLISH_LABEL, UPLINK_LABEL};
use crate::wire::part::PARTS_LABEL;

impl<T> Core<T> {
    /// Dials a node of another site, and redials whenever the link is lost.
    pub(crate) fn connect_outside(&mut self, now: Time, address: Address) -> Result<(), NotDialed> {
        if !self.discovery.is_ours(&address) {
            self.authority.trust().may_dial_outside(&address)?;
        }
        self.discovery.handle(now, discovery::Input::AddOutside { address });
        self.drain_discovery(now);
        Ok(())
    }

    /// Every linked node.
    pub(crate) fn neighbours(&self) -> impl Iterator<Item = Linked<'_>> {
        self.peers.linked().map(|(node, incarnation, labels)| {
            let dialed = match self.peers.route(node.as_str()) {
                Some((_, Route::Upstream(link))) => self.dialers.address(link),
                Some((_, Route::Downstream(_))) | None => None,
            };
            let uplink = dialed.filter(|address| self.discovery.is_outside(address));
            Linked { node, incarnation, labels, uplink, address: self.peers.address(node) }
        })
    }

    pub(crate) fn leads_outside(&self, link: LinkId) -> bool {
        self.dialers.address(link).is_some_and(|address| self.discovery.is_outside(address))
    }

    /// Whether a link leads to another site, in either direction.
    pub(crate) fn is_outside(&self, route: Route) -> bool {
        match route {
            Route::Upstream(link) => self.leads_outside(link),
            Route::Downstream(_) => {
                self.links.peer(route).is_some_and(|peer| self.peers.has_label(peer, UPLINK_LABEL))
            }
        }
    }

    /// The identity that this node announces when it dials `address`.
    pub(crate) fn identity_for(&self, address: &Address) -> Arc<Identity> {
        if !self.discovery.is_outside(address) {
            return Arc::clone(&self.settings.identity);
        }
        let mut identity = Identity::clone(&self.settings.identity);
        identity.address = None;
        identity.labels.retain(|name, _| is_for_other_sites(name));
        if identity.labels.len() < LABELS_MAX {
            identity.labels.insert(UPLINK_LABEL.to_owned(), "1".to_owned());
        }
        Arc::new(identity)
    }

    /// Filters what a dialed peer announces. If the peer is a hub in another site, its address and
    /// site-local labels are dropped.
    pub(crate) fn seen_by(&self, link: LinkId, mut info: PeerInfo) -> PeerInfo {
        if self.leads_outside(link) {
            info.address = None;
            info.labels.retain(|name, _| is_for_other_sites(name) || name == HUB_POLICY_LABEL);
        }
        info
    }
}

/// Whether a label is meaningful in other sites. Replica labels are not: each site may have its own
/// store.
pub(crate) fn is_for_other_sites(name: &str) -> bool {
    !name.starts_with('_')
        || name.starts_with(PUBLISH_LABEL)
        || [PARTS_LABEL, crate::message::recipients::DRAINING_LABEL].contains(&name)
}

/// The labels that are meaningful in other sites.
pub(crate) fn for_other_sites(labels: &Labels) -> Labels {
    let of_all = labels.iter().filter(|(name, _)| is_for_other_sites(name));
    of_all.map(|(name, value)| (name.clone(), value.clone())).collect()
}
