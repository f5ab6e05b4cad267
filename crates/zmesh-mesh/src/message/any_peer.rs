//! Sends messages to any one of several peers.
//!
//! Pure.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use zmesh_base::NodeId;

use super::peer_choice::{Choice, Filter};
use super::request::{self, Request, RequestTarget};
use crate::error::TickError;
use crate::mesh::Mesh;

/// Addresses one of the peers that match a filter; created by [`Mesh::any`]. A peer is chosen for
/// each message.
///
/// # Examples
///
/// ```
/// # async fn example(node: zmesh::Node) -> Result<(), Box<dyn std::error::Error>> {
/// use zmesh::route::{Choice, Filter};
///
/// let workers = node.any(Filter::label("role", "worker")).choose(Choice::Random);
/// let sum: u64 = workers.request("math.sum", &[1_u64, 2, 3]).await?;
/// workers.tick("stats.sum", &sum)?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Any {
    node: Mesh,
    filter: Filter,
    choice: Choice,
}

impl Any {
    pub(crate) fn new(node: Mesh, filter: Filter) -> Self {
        Self { node, filter, choice: Choice::default() }
    }

    /// Sets how the peer is chosen [default: the peer with the fewest requests in flight from this
    /// node].
    #[must_use]
    pub fn choose(mut self, by: Choice) -> Self {
        self.choice = by;
        self
    }

    /// Sends a request to the chosen peer; see [`Mesh::request_any`].
    pub fn request<P, R>(&self, subject: &str, payload: &P) -> Request<R>
    where
        P: Serialize + ?Sized,
        R: DeserializeOwned,
    {
        self.node.request_any(&self.filter, subject, payload).choose(self.choice.clone())
    }

    /// Like [`request`](Self::request), with a payload of raw bytes.
    pub fn request_raw(&self, subject: &str, payload: impl Into<Bytes>) -> Request<Bytes> {
        let target = RequestTarget::Any(self.filter.clone(), self.choice.clone());
        self.node.new_request(target, subject, self.node.raw(payload), request::bytes)
    }

    /// Sends a one-way message to the chosen peer, and returns its id; see [`Mesh::tick_any`].
    ///
    /// # Errors
    ///
    /// The same as for [`Mesh::tick_any`].
    pub fn tick<P>(&self, subject: &str, payload: &P) -> Result<NodeId, TickError>
    where
        P: Serialize + ?Sized,
    {
        self.node.tick_any(&self.filter, &self.choice, subject, payload)
    }

    /// Like [`tick`](Self::tick), with a payload of raw bytes.
    ///
    /// # Errors
    ///
    /// The same as for [`Mesh::tick_any`].
    pub fn tick_raw(&self, subject: &str, payload: impl Into<Bytes>) -> Result<NodeId, TickError> {
        self.node.send_tick_any(&self.filter, &self.choice, subject, &self.node.raw(payload))
    }
}
