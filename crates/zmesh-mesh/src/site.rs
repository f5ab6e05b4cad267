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
use zmesh_base::internals;
use zmesh_transport::transport::Address;

use crate::error::StartError;
use crate::handler::register::RegisterError;
use crate::lifecycle::Draining;
use crate::mesh::Mesh;
use crate::options::{Options, SiteSettings};

#[internals]
impl Mesh {
    /// The state of this node's uplink; `None` if it has no uplink configured.
    pub fn uplink(&self) -> Option<Uplink> {
        self.attached::<Service>()?.uplink()
    }

    /// Waits briefly until the node has the routes and labels that its relays have now. They then
    /// have its labels too, so of two nodes that change a label and call this, at least one sees
    /// the change of the other. `None` if the node follows no relay.
    #[internal]
    pub(crate) fn catch_up_with_relays(&self) -> Option<Draining> {
        self.attached::<Service>()?.catch_up(self)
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

/// A node's links to other sites. See [`Mesh::sites`].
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
///
/// # Errors
///
/// [`StartError`]: an address is malformed, or the node may not dial it.
pub fn hubs(options: &Options, sites: &SiteSettings) -> Result<Vec<Address>, StartError> {
    let hubs = sites.uplinks.iter().cloned().collect::<Result<Vec<_>, _>>()?;
    hubs.iter().try_for_each(|hub| options.may_dial_outside(hub))?;
    Ok(hubs)
}

/// Starts inter-site routing on a new node. Every node can be a hub, and learns routes from the
/// other nodes of its site.
///
/// # Errors
///
/// [`RegisterError`]: one of its subjects has a handler already.
pub fn start_service(
    node: &Mesh,
    hubs: Vec<Address>,
    sites: SiteSettings,
) -> Result<(), RegisterError> {
    let service = Arc::new(Service::new(node, hubs, sites));
    node.attach(Arc::clone(&service) as Arc<_>);
    service.start(node)
}
