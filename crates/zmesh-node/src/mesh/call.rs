//! Requests by subject: a call reaches whichever node serves its subject.
//!
//! Every request handler of a node, such as one from [`Node::serve`], is a *server* of its pattern.
//! So is every [offer](Node::offer). [`Node::call`] sends a request to one server, which may be in
//! another site or on the calling node.
//!
//! - **The choice.** The most specific pattern wins, as among the handlers of one node. Among its
//!   servers, a call prefers its own zone, then its own site, then the fewest calls in flight.
//! - **Retries are safe.** A call goes to another server only if it had no effect, unless it is
//!   marked [idempotent](Calling::idempotent).
//! - **No server, no wait.** If nobody serves the subject, a call fails immediately. Only while the
//!   node's first links come up, it waits for them.
//! - **Types can be declared once**, as a [`Subject`] or a [`StreamSubject`].
//! - **Replies can be a stream**: see [`Node::serve_stream`] and [`Calling::stream`].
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

mod attempts;
mod calling;
mod directory;
mod inboxes;
mod offer;
mod replies;
mod reply;
mod sender;
mod service;
mod subject;
mod watchers;
mod wire;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use calling::Calling;
pub use offer::{Offer, OfferOptions};
pub use replies::Replies;
pub use reply::{Answer, Reply};
pub use sender::Sender;
pub(crate) use service::start_service;
pub use subject::{StreamSubject, Subject};
#[doc(hidden)]
pub use wire::fuzz;

pub use crate::node::context::Context;
pub use crate::protocol::envelope::Format;

use service::Service;

use crate::node::{MessageBody, Node};

impl Node {
    /// Sends a request to one server of `subject`; await the result to get the reply. The
    /// [module](crate::call) describes how the server is chosen.
    ///
    /// The deadline is that of the [enclosing handler](Context), or else the node's request timeout
    /// (5 s by default). [`Calling`] has the options.
    ///
    /// # Errors
    ///
    /// - [`NotServed`](crate::node::RequestError::NotServed): nobody serves the subject.
    /// - [`Expired`](crate::node::RequestError::Expired): the inherited deadline has passed.
    /// - Otherwise the error of a server, as for [`request`](Self::request).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the reply. The handler [is notified](crate::node::Peer::cancelled)
    /// but not stopped.
    pub fn call<P, R>(&self, subject: &str, payload: &P) -> Calling<R>
    where
        P: Serialize + ?Sized,
        R: DeserializeOwned,
    {
        Calling::new(self, subject, self.message_pack(payload), reply::typed)
    }

    /// Like [`call`](Self::call), with a payload that is already encoded, and an undecoded reply.
    pub fn call_raw(
        &self,
        subject: &str,
        format: Format,
        payload: impl Into<Bytes>,
    ) -> Calling<Reply> {
        Calling::new(self, subject, self.raw(payload).map(|raw| MessageBody { format, ..raw }), Ok)
    }

    /// Whether this node knows a server of `subject`, not counting offers with the tag `except`.
    ///
    /// A node learns what others serve only from its first call on. Await
    /// [`learn_subjects`](Self::learn_subjects) once before relying on this method.
    pub fn is_served(&self, subject: &str, except: Option<&str>) -> bool {
        Service::of(self).is_served(self, subject, except)
    }

    /// Starts to follow the subjects that other nodes serve, as the first call does, and waits up
    /// to 1 s for those of the nodes that are reachable now.
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    pub async fn learn_subjects(&self) {
        Service::of(self).learned(self).await;
    }

    /// Waits until the reachable nodes know which handlers and offers this node has now, so that
    /// their next calls find them. A node that does not respond is waited for at most 1 s.
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    pub async fn announced(&self) {
        Service::of(self).announced(self).await;
    }
}
