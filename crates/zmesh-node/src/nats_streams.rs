//! Shell: The request with which a NATS port has the others learn that a stream has changed.

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::NodeId;
use zmesh_mesh::internals::*;
use zmesh_mesh::{HandlerId, RegisterError, RequestError};
use zmesh_transport::keys::Role;

use crate::Node;

const SUBJECT: &str = "_nats.streams";

/// The request. It has no payload, and its empty reply follows the refresh.
#[derive(Clone, Copy, Debug)]
pub struct NatsStreamsRequest;

impl NatsStreamsRequest {
    /// Sends the request to another node.
    ///
    /// # Errors
    ///
    /// [`RequestError`].
    pub async fn send(node: &Node, to: &NodeId, timeout: Duration) -> Result<(), RequestError> {
        node.system_request(to, SUBJECT, Bytes::new()).timeout(timeout).await.map(drop)
    }

    /// Answers the request on this node.
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: the node already does.
    pub fn serve<F: Future<Output = ()> + Send + 'static>(
        node: &Node,
        refresh: impl Fn() -> F + Send + Sync + 'static,
    ) -> Result<HandlerId, RegisterError> {
        node.on_system(SUBJECT, Role::Client).request_raw(move |_| {
            let refreshed = refresh();
            async move {
                refreshed.await;
                Ok(Bytes::new())
            }
        })
    }
}
