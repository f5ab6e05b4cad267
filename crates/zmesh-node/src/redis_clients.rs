//! Shell: The request with which Redis ports run `CLIENT` commands on each other's connections.

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::NodeId;
use zmesh_mesh::internals::*;
use zmesh_mesh::{Call, HandlerId, RegisterError, RequestError};
use zmesh_transport::keys::Role;

use crate::Node;

const SUBJECT: &str = "_redis.clients";

/// The request. Its payload and its reply are the ports' own.
#[derive(Clone, Copy, Debug)]
pub struct RedisClientsRequest;

impl RedisClientsRequest {
    /// Sends the request to another node.
    ///
    /// # Errors
    ///
    /// [`RequestError`].
    pub async fn send(
        node: &Node,
        to: &NodeId,
        payload: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, RequestError> {
        node.system_request(to, SUBJECT, payload).timeout(timeout).await
    }

    /// Answers the request on this node.
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: the node already does.
    pub fn serve(
        node: &Node,
        answer: impl Fn(&Call) -> Bytes + Send + Sync + 'static,
    ) -> Result<HandlerId, RegisterError> {
        let on = node.on_system(SUBJECT, Role::Client).ordered();
        on.request_raw(move |call| std::future::ready(Ok(answer(&call))))
    }
}
