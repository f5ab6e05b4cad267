//! [`Node`]: the mesh, together with the services that need both the mesh and the clients of the data.

use std::fmt;
use std::ops::Deref;

use zmesh_base::internals;
use zmesh_mesh::internals::*;
use zmesh_mesh::{Extends, Mesh};
use zmesh_protocol::access::Identity;
use zmesh_protocol::headers::Headers;

/// A handle to a running node. Clones are cheap and refer to the same node.
///
/// The methods that send and handle messages are those of [`Mesh`], to which a node dereferences.
///
/// Dropping the last handle stops the node, as [`stop`](Mesh::stop) does, without waiting. Clients
/// such as `Kv` contain a handle, so one that a handler owns should be made from a
/// [`weak`](Self::weak) handle.
///
/// The node also stops when its runtime ends, as it does when `main` returns. The end of the
/// runtime then waits until the queued messages are sent, for at most 5 s.
///
/// # Examples
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use zmesh::{HandlerError, Node, Peer, route::Filter};
///
/// async fn sum(_from: Peer, numbers: Vec<u64>) -> Result<u64, HandlerError> {
///     Ok(numbers.iter().sum())
/// }
///
/// let adder = Node::builder("adder").bind("tcp://127.0.0.1:0").start()?;
/// adder.serve("math.sum", sum)?;
///
/// let asker = Node::builder("asker").connect(adder.address().expect("bound")).start()?;
/// asker.wait_for_peers(&Filter::any(), 1, Duration::from_secs(5)).await?;
/// let total: u64 = asker.request("adder", "math.sum", &[1_u64, 2, 3]).await?;
/// assert_eq!(total, 6);
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Node {
    mesh: Mesh,
}

#[internals]
impl Node {
    /// Returns another handle to this node that adds `headers` to every request, tick and published
    /// message. The new handle does not inherit this handle's headers. [`Request::header`](zmesh_mesh::Request::header) adds
    /// headers to a single message.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(node: zmesh::Node) -> Result<(), zmesh::RegisterError> {
    /// use zmesh::{HandlerError, Peer};
    ///
    /// // Propagate the request's headers, such as `traceparent`, to downstream calls.
    /// node.serve("price", |from: Peer, item: String| {
    ///     let node = from.node().with_headers(from.headers().clone());
    ///     async move { Ok::<u64, HandlerError>(node.request("stock", "price", &item).await?) }
    /// })?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_headers(&self, headers: Headers) -> Self {
        Self::from(self.mesh.with_headers(headers))
    }

    /// Returns a handle that does not keep the node running, and neither do its clones or the
    /// clients made from it. It works like any other until the node stops.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn example(node: zmesh::Node) -> Result<(), zmesh::RegisterError> {
    /// use zmesh::{HandlerError, Peer, kv::Kv};
    ///
    /// let kv = Kv::new(&node.weak());
    /// node.serve("exists", move |_: Peer, key: String| {
    ///     let kv = kv.clone();
    ///     async move { Ok::<_, HandlerError>(kv.get(key).await?.is_some()) }
    /// })?;
    /// drop(node); // Stops the node, although its handler owns a client.
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn weak(&self) -> Self {
        Self::from(self.mesh.weak())
    }

    /// Returns another handle to this node that acts on behalf of `identity`. This is for gateways
    /// that authenticate their own clients.
    ///
    /// Its requests, ticks, calls, publications, subscriptions and offers need the rights of
    /// `identity` in addition to those of this node, even if the other end is on this node.
    /// Handlers see `identity` as the [sender](zmesh_mesh::Peer::identity) if this node has the
    /// role `peer` or `admin`. Clones, and the clients made from the handle, act for `identity`
    /// too.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(node: zmesh::Node) -> Result<(), Box<dyn std::error::Error>> {
    /// let billing = node.access().policy().identify_token(b"zmt_...").ok_or("unknown token")?;
    /// let total: u64 = node.on_behalf_of(billing).call("orders.total", &7).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn on_behalf_of(&self, identity: Identity) -> Self {
        Self::from(self.mesh.on_behalf_of(identity))
    }

    /// Returns a handle that acts on behalf of nobody.
    #[internal]
    #[must_use]
    pub(crate) fn itself(&self) -> Self {
        Self::from(self.mesh.itself())
    }
}

impl Deref for Node {
    type Target = Mesh;

    fn deref(&self) -> &Mesh {
        &self.mesh
    }
}

impl From<Mesh> for Node {
    fn from(mesh: Mesh) -> Self {
        Self { mesh }
    }
}

impl Extends<Node> for Mesh {
    fn extend(self) -> Node {
        Node::from(self)
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.mesh.fmt(f)
    }
}
