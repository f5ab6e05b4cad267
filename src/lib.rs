//! zmesh: brokerless messaging between services, with a replicated key-value store and log.
//!
//! A program starts a [`Node`], which connects to other nodes over ZeroMQ. Nodes send each other
//! requests and one-way messages called ticks; a request to an absent peer fails immediately. Some
//! nodes also run replicas of the store and of the log, which every node can use.
//!
//! # Where to start
//!
//! - **Messages**: build a [`Node`], register handlers, and send.
//! - **State**: [`kv::Kv`] accesses the store from any node; [`replica::Replica`] runs a replica of
//!   the store or of a custom state machine ([`replica::Machine`]).
//! - **Tests**: [`testing::TestCluster`] runs real nodes with real disks inside a test, which can
//!   kill and restart them.
//!
//! ```
//! use zmesh::{HandlerError, Node, Peer, RequestError, testing::TestCluster};
//!
//! async fn sum(_from: Peer, numbers: Vec<u64>) -> Result<u64, HandlerError> {
//!     Ok(numbers.iter().sum())
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // Messages: two nodes, one successful call, and one that nobody serves.
//! let adder = Node::builder("adder").bind("tcp://127.0.0.1:0").start()?;
//! adder.serve("math.sum", sum)?;
//! let asker = Node::builder("asker").connect(adder.address().ok_or("not bound")?).start()?;
//! let total: u64 = asker.call("math.sum", &[1_u64, 2, 3]).await?;
//! assert_eq!(total, 6);
//! let absent: Result<u64, RequestError> = asker.call("math.product", &[1_u64]).await;
//! assert!(matches!(absent, Err(RequestError::NotServed { .. })));
//!
//! // State: a single-replica store and its client.
//! let cluster = TestCluster::start(1).await?;
//! let kv = cluster.kv();
//! kv.set("colour", "green").await?;
//! let found = kv.get("colour").await?.ok_or("not found")?;
//! assert_eq!(found.value.as_ref(), b"green");
//! # Ok(()) }
//! ```
//!
//! # API overview
//!
//! A [`Node`] dereferences to its [`Mesh`], so each method of that is also one of the node.
//!
//! | to | use |
//! |---|---|
//! | start, configure and stop a node | [`Builder`], [`env::builder`], [`Mesh::drain`], [`Mesh::stop`] |
//! | send a request to whoever serves its subject | [`Mesh::call`]: see [`call`] |
//! | send a request to one, any or all | [`Mesh::request`], [`Mesh::request_any`], [`Mesh::request_all`] |
//! | send a tick to one, any or all | [`Mesh::tick`], [`Mesh::tick_any`], [`Mesh::tick_all`]; with backpressure: [`Mesh::tick_wait`] |
//! | publish and subscribe | [`Node::publish`], [`Node::subscribe`]: see [`publish`] |
//! | handle messages | [`Mesh::serve`], [`Mesh::on_tick`]; for limits, ordering and raw bytes: [`Mesh::on`] |
//! | add middleware | [`Mesh::wrap`], and for tower [`Mesh::layer`] and [`call::CallService`] |
//! | reach nodes behind NAT, and other sites | [`Builder::uplink`]: see [`site`] |
//! | choose peers | [`route::Filter`] over labels, [`route::Choice`] among those that match |
//! | see which peers join and leave | [`Mesh::events`], [`Mesh::peers`], [`Mesh::wait_for_peers`] |
//! | check whether an operation took effect | [`RequestError::effect`], [`kv::Error::effect`], [`ErrorCode`] |
//! | set, read, list and clear keys | [`kv::Kv`] |
//! | write conditionally, or several keys atomically | [`kv::Set`], [`kv::Txn`] |
//! | watch keys for changes | [`kv::Watch`] |
//! | acquire a lock, or elect a leader | [`kv::Kv::lock`], [`kv::Kv::elect`], [`kv::Guard`] |
//! | append, read and tail records | [`log::Log`], [`log::Topic`], [`log::Tail`] |
//! | run background jobs | [`jobs::Jobs`] |
//! | share a topic in a consumer group | [`log::groups::Group`], [`log::groups::Consumer`] |
//! | edit a shared document | [`document::Document`] |
//! | run a member with its ports, as `zmesh serve` does | [`serve::Server`] |
//! | run replicas | [`host::Host`], or for a custom state machine: [`replica::Replica`] |
//! | add, promote and remove members from any node | [`replica::Admin`] |
//! | join a secure cluster with a token | [`Builder::join_token`], [`env::builder`]: see [`join`] |
//! | manage identities and permissions | [`access::Access`], `zmesh access` |
//! | back up and restore everything | [`dump`], `zmesh dump` |
//! | mirror a topic or keys to another cluster | [`mirror`], `zmesh mirror` |
//! | test | [`testing::TestCluster`], [`transport::memory`] |
//!
//! The manual in the repository's `docs` folder has a guide to each feature.
//!
//! # General guarantees
//!
//! - Everything needs a tokio runtime, of any flavor. A node runs as one task, and its handlers run
//!   on the same runtime. On a current-thread runtime, move blocking work to
//!   `tokio::task::spawn_blocking`.
//! - Every wait is bounded: requests and operations time out after 5 s by default. `Duration::MAX`
//!   means no limit.
//! - A message is sent at most once. Dropping a future discards the response, but does not cancel a
//!   message that was already sent.
//! - An error reports whether the operation may have taken effect: see [`Effect`].

#![cfg_attr(docsrs, feature(doc_cfg))]

#[doc(hidden)]
pub mod __private;
pub mod access;
pub mod call;
#[cfg(feature = "server")]
pub mod config;
#[cfg(feature = "document")]
pub mod document;
#[cfg(feature = "replica")]
pub mod dump;
pub mod env;
#[cfg(doctest)]
mod guide;
#[cfg(feature = "replica")]
pub mod host;
pub mod jobs;
pub mod join;
pub mod keys;
pub mod kv;
pub mod link;
pub mod log;
#[cfg(feature = "replica")]
pub mod mirror;
pub mod publish;
pub mod replica;
pub mod route;
#[cfg(feature = "server")]
pub mod serve;
pub mod site;
#[cfg(feature = "testing")]
pub mod testing;
pub mod transport;
mod values;

/// Serde values in the store and in topics, which are stored as JSON.
///
/// Pass the result of [`encode`](json::encode) to any call that takes a value. Entries, events,
/// records and deliveries have a `decode` method.
pub mod json {
    pub use zmesh_protocol::payload::PayloadError;
    pub use zmesh_protocol::stored::{decode, encode};
}

pub use zmesh_base::{Effect, ErrorCode, Incarnation, InvalidNodeId, NodeId};
pub use zmesh_mesh::link::heartbeat::{Heartbeat, InvalidHeartbeat};
pub use zmesh_mesh::link::identity::{LeaveReason, PeerInfo};
pub use zmesh_mesh::link::trust::{NotDialed, NotDialedReason};
pub use zmesh_mesh::{
    Any, AsMesh, BoxError, BoxedOutcome, Call, Counters, Direction, Event, Events, FarView,
    HandlerError, HandlerId, HandlerService, InvalidLabels, InvalidMessage, Keep, Lagged, Mesh,
    Middleware, Next, NodeStatus, On, Outcome, Peer, PeerView, RegisterError, RelayReason, Request,
    RequestAll, RequestError, Response, Sending, Source, StartError, TickError, TickOutcome,
    TickWait, Undecoded, Unlinked, WaitError,
};
pub use zmesh_node::{Builder, IntoAddress, Node};
pub use zmesh_protocol::headers::{Headers, InvalidHeader};
pub use zmesh_protocol::labels::Labels;
pub use zmesh_protocol::pattern::{InvalidPattern, Verb};
pub use zmesh_transport::transport::{Address, InvalidAddress};
