//! Meshes that span sites: nodes behind NAT, and data centres that see each other through a few nodes.
//!
//! A *site* is a mesh as it always was: its nodes are all linked to each other. One of them dials a node of another
//! site, its *hub* ([`Builder::uplink`]). Through the two, every node of either site reaches every other one, by the
//! same calls: requests, ticks, messages for subscribers, and filters over labels. Nobody has to be dialed who is
//! behind NAT, and nobody learns new names for anything.
//!
//! - **Errors stay what they are.** A request has its deadline on the whole way. An error of the far node comes back
//!   with its code; one on the way says who refused, and whether the handler may have run.
//! - **Hubs form a tree.** A hub can be behind another one. An uplink that would close a loop is refused, and the
//!   refusal names the way that there is.
//! - **One at a time.** All nodes of a site may have the same uplinks: one is connected, the others take over when it
//!   is gone. When a hub is lost, its nodes go to the next that they were given, or that it has named.
//! - **Near before far.** Messages for any one of several nodes stay in the zone of the sender (label `zone`), or
//!   else in its site, if somebody there takes them.
//!
//! Each site keeps its own store and log; replicas are not reached through hubs.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//! use zmesh::{HandlerError, Node, Peer, route::Filter};
//!
//! async fn greet(from: Peer, (): ()) -> Result<String, HandlerError> {
//!     Ok(format!("hello {}", from.id()))
//! }
//!
//! let hub = Node::builder("hub").bind("tcp://127.0.0.1:0").start()?;
//! let address = hub.address().ok_or("not bound")?;
//! // Two nodes that nobody can dial.
//! let office = Node::builder("office").uplink(address).start()?;
//! let laptop = Node::builder("laptop").uplink(address).start()?;
//! office.serve("greet", greet)?;
//!
//! laptop.wait_for_peers(&Filter::any(), 2, Duration::from_secs(5)).await?;
//! let answer: String = laptop.request("office", "greet", &()).await?;
//! assert_eq!(answer, "hello laptop");
//! # Ok(()) }
//! ```

mod service;
mod table;
mod uplink;
mod wire;

use std::sync::Arc;

pub use uplink::Uplink;

use service::Service;

use crate::node::route::Filter;
use crate::node::{Builder, IntoAddress, Node, RegisterError, SiteSettings, StartError};
use crate::transport::Address;

impl Builder {
    /// A node of another site that this one dials, and behind which it and its site are then reached: its hub.
    ///
    /// With several, the next one is tried when one is lost or refuses. All nodes of a site may be given the same: one
    /// of them is connected, the others stand by. [`Node::uplink`] says how it is.
    ///
    /// A hub is not given with [`connect`](Self::connect) as well: that would make the two sites one.
    pub fn uplink(mut self, hub: impl IntoAddress) -> Self {
        self.sites.uplinks.push(hub.into_address());
        self
    }

    /// The most nodes that may have this one for their hub [default: 64]. Others are refused, and told of other hubs.
    /// With 0 it is nobody's hub.
    pub fn uplinks_max(mut self, nodes: usize) -> Self {
        self.sites.joined_max = nodes;
        self
    }

    /// Which nodes may have this one for their hub [default: all that may connect].
    pub fn admit_uplinks(mut self, filter: &Filter) -> Self {
        self.sites.admits = filter.clone();
        self
    }
}

impl Node {
    /// How this node is connected with other sites; none if it has no uplink of its own.
    pub fn uplink(&self) -> Option<Uplink> {
        self.attached::<Service>()?.uplink()
    }
}

/// The addresses of the hubs of a node that is about to be started.
pub(crate) fn hubs(builder: &Builder, sites: &SiteSettings) -> Result<Vec<Address>, StartError> {
    let hubs = sites.uplinks.iter().cloned().collect::<Result<Vec<_>, _>>()?;
    hubs.iter().try_for_each(|hub| builder.may_dial_outside(hub))?;
    Ok(hubs)
}

/// Makes a node that has just started take part: every node can be a hub, and learns from the others of its site whom
/// they lead to.
pub(crate) fn take_part(
    node: &Node,
    hubs: Vec<Address>,
    sites: SiteSettings,
) -> Result<(), RegisterError> {
    let service = Arc::new(Service::new(node, hubs, sites));
    node.attach(Arc::clone(&service) as Arc<_>);
    service.begin(node)
}
