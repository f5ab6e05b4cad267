//! Meshes that span sites: nodes behind NAT, and data centres connected through a few nodes.
//!
//! The page of `zmesh::site` describes it for users.

mod outside;
mod relays;
mod scope;
mod service;
mod state;
mod table;
mod uplink;
mod wire;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use service::Service;
pub use uplink::Uplink;
use zmesh_transport::transport::Address;

use crate::error::StartError;
use crate::handler::register::RegisterError;
use crate::mesh::Node;
use crate::message::peer_choice::Filter;
use crate::options::{Builder, IntoAddress, SiteSettings};

impl Builder {
    /// Adds a hub: a node in another site that this node dials. Other sites reach this node and its
    /// site through the hub.
    ///
    /// With several hubs, the next is tried when one is lost or refuses. All nodes of a site may be
    /// given the same hubs: one node connects and the others stand by. [`Node::uplink`] reports the
    /// state.
    ///
    /// Do not also pass a hub to [`connect`](Self::connect): that would merge the two sites.
    pub fn uplink(mut self, hub: impl IntoAddress) -> Self {
        self.sites.uplinks.push(hub.into_address());
        self
    }

    /// The maximum number of nodes that may use this node as their hub [default: 64]. Further nodes
    /// are refused and referred to other hubs. With 0, this node is never a hub.
    pub fn uplinks_max(mut self, nodes: usize) -> Self {
        self.sites.joined_max = nodes;
        self
    }

    /// Which nodes may use this node as their hub [default: all that may connect].
    pub fn admit_uplinks(mut self, filter: &Filter) -> Self {
        self.sites.admits = filter.clone();
        self
    }
}

impl Node {
    /// The state of this node's uplink; `None` if it has no uplink configured.
    pub fn uplink(&self) -> Option<Uplink> {
        self.attached::<Service>()?.uplink()
    }

    /// This node's links to other sites.
    pub fn sites(&self) -> Sites {
        self.attached::<Service>().map_or_else(Sites::default, |service| Sites {
            uplink: service.uplink(),
            uplink_outages: service.outages.load(Ordering::Relaxed),
            gateways: service.gateways(),
        })
    }
}

/// A node's links to other sites. See [`Node::sites`].
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Sites {
    /// The state of the node's uplink; `None` if it has none configured.
    pub uplink: Option<Uplink>,
    /// How often the node has lost its hub since it started.
    pub uplink_outages: u64,
    /// The number of nodes that use this node as their hub.
    pub gateways: usize,
}

/// Validates and returns the hub addresses of a node that is about to start.
pub fn hubs(builder: &Builder, sites: &SiteSettings) -> Result<Vec<Address>, StartError> {
    let hubs = sites.uplinks.iter().cloned().collect::<Result<Vec<_>, _>>()?;
    hubs.iter().try_for_each(|hub| builder.may_dial_outside(hub))?;
    Ok(hubs)
}

/// Starts inter-site routing on a new node. Every node can be a hub, and learns routes from the
/// other nodes of its site.
pub fn start_service(
    node: &Node,
    hubs: Vec<Address>,
    sites: SiteSettings,
) -> Result<(), RegisterError> {
    let service = Arc::new(Service::new(node, hubs, sites));
    node.attach(Arc::clone(&service) as Arc<_>);
    service.start(node)
}
