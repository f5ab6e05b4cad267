//! Meshes that span sites: nodes behind NAT, and data centres connected through a few nodes.
//!
//! A *site* is an ordinary mesh: its nodes are all linked to each other. One of them dials a node
//! of another site, its *hub* ([`Builder::uplink`]). Through these two nodes, every node of either
//! site reaches every other with the same API: requests, ticks, pub/sub and label filters. Nodes
//! behind NAT never have to be dialed, and all names stay the same.
//!
//! - **Errors are preserved.** A request's deadline applies end to end. An error of the remote node
//!   keeps its code. An error on the route names the node that refused, and states whether the
//!   handler may have run.
//! - **Hubs form a tree.** A hub can be behind another hub. An uplink that would create a loop is
//!   refused, and the refusal names the existing route.
//! - **One active uplink.** All nodes of a site may be configured with the same hubs: one node
//!   connects, and another takes over when that node fails. A lost hub is retried first. If it
//!   stays away, its nodes fail over to the next configured hub, or to an alternative that it
//!   advertised.
//! - **Locality first.** A message for any one of several nodes goes to a node in the sender's zone
//!   (label `zone`) if one accepts it, and otherwise preferably to a node in the sender's site.
//!
//! Within a site, two nodes that only dial have no link. They are routed in the same way, through a
//! node that both have dialed.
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
//! // Two nodes that cannot be dialed.
//! let office = Node::builder("office").uplink(address).start()?;
//! let laptop = Node::builder("laptop").uplink(address).start()?;
//! office.serve("greet", greet)?;
//!
//! laptop.wait_for_peers(&Filter::any(), 2, Duration::from_secs(5)).await?;
//! let answer: String = laptop.request("office", "greet", &()).await?;
//! assert_eq!(answer, "hello laptop");
//! # Ok(()) }
//! ```
//!
//! [`Builder::uplink`]: crate::Builder::uplink

pub use zmesh_mesh::site::{Sites, Uplink};
