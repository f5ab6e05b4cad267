//! Requests by subject: a call reaches whichever node serves its subject.
//!
//! The page of `zmesh::call` describes it for users.

mod calling;
mod directory;
pub(crate) mod offer;
pub(crate) mod primitives;
mod reply;
mod retry;
pub(crate) mod served;
mod service;
mod stream_inboxes;
mod stream_receiver;
mod stream_sender;
mod watchers;
mod wire;

use bytes::Bytes;
pub use calling::{CallService, Called, Calling};
pub use offer::{Offer, OfferOptions};
pub use reply::{Answer, Reply};
use serde::Serialize;
use serde::de::DeserializeOwned;
use service::Service;
pub use service::start_service;
pub use stream_receiver::Replies;
pub use stream_sender::Sender;
pub use wire::fuzz;
pub use zmesh_protocol::payload::Format;

pub use crate::handler::context::Context;
use crate::mesh::Mesh;
use crate::message::body::MessageBody;

impl Mesh {
    /// Sends a request to one server of `subject`; await the result to get the reply. The
    /// [module](crate::call) describes how the server is chosen.
    ///
    /// The deadline is that of the [enclosing handler](Context), or else the node's request timeout
    /// (5 s by default). [`Calling`] has the options.
    ///
    /// # Errors
    ///
    /// - [`NotServed`](crate::error::RequestError::NotServed): nobody serves the subject.
    /// - [`Expired`](crate::error::RequestError::Expired): the inherited deadline has passed.
    /// - Otherwise the error of a server, as for [`request`](Self::request).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the reply. The handler [is notified](crate::handler::Peer::cancelled)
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
        Service::on(self).is_served(self, subject, except)
    }

    /// Starts to follow the subjects that other nodes serve, as the first call does, and waits up
    /// to 1 s for those of the nodes that are reachable now.
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    pub async fn learn_subjects(&self) {
        Service::on(self).learned(self).await;
    }

    /// Waits until the reachable nodes know which handlers and offers this node has now, so that
    /// their next calls find them. A node that does not respond is waited for at most 1 s.
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    pub async fn announced(&self) {
        Service::on(self).announced(self).await;
    }
}
