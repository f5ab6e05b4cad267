//! Requests by subject: a call reaches whichever node serves its subject.
//!
//! Every request handler of a node, such as one from [`Mesh::serve`], is a *server* of its pattern.
//! So is every [offer](crate::Mesh::offer). [`Mesh::call`] sends a request to one server, which may be in
//! another site or on the calling node.
//!
//! - **The choice.** The most specific pattern wins, as among the handlers of one node. Among its
//!   servers, a call prefers its own zone, then its own site, then the fewest calls in flight.
//! - **Retries are safe.** A call goes to another server only if it had no effect, unless it is
//!   marked [idempotent](Calling::idempotent).
//! - **No server, no wait.** If nobody serves the subject, a call fails immediately. Only while the
//!   node's first links come up, it waits for them.
//! - **Types can be declared once**, as a [`Subject`] or a [`StreamSubject`].
//! - **Replies can be a stream**: see [`Mesh::serve_stream`] and [`Calling::stream`].
//! - **A nested call inherits** the deadline and the trace of its handler: see [`Context`].
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use zmesh::{HandlerError, Node, Peer};
//!
//! async fn sum(_from: Peer, numbers: Vec<u64>) -> Result<u64, HandlerError> {
//!     Ok(numbers.iter().sum())
//! }
//!
//! let adder = Node::builder("adder").bind("tcp://127.0.0.1:0").start()?;
//! adder.serve("math.sum", sum)?;
//!
//! let asker = Node::builder("asker").connect(adder.address().ok_or("not bound")?).start()?;
//! let total: u64 = asker.call("math.sum", &[1, 2, 3]).await?;
//! assert_eq!(total, 6);
//! # Ok(()) }
//! ```
//!
//! [`Mesh::call`]: crate::Mesh::call
//! [`Mesh::serve`]: crate::Mesh::serve
//! [`Mesh::serve_stream`]: crate::Mesh::serve_stream

pub use zmesh_mesh::call::{
    Answer, CallService, Calling, Context, Offer, OfferOptions, Replies, Reply, Sender,
};
pub use zmesh_node::subject::{ReceiveError, StreamSubject, Subject, TypedSubscription};
pub use zmesh_protocol::payload::Format;
