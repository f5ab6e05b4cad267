//! Shell: The request with which a mirror or a dump reads a whole cluster from one member.
//!
//! The server defines the payloads. A member's own node is served without a message.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::NodeId;
use zmesh_commands::log::GROUPS_LABEL;
use zmesh_mesh::internals::*;
use zmesh_mesh::message::peer_choice::Filter;
use zmesh_mesh::{HandlerError, Mesh, RegisterError, RequestError};
use zmesh_protocol::access::{Rights, Verb};
use zmesh_transport::keys::Role;

const SUBJECT: &str = "_copy";
/// The most requests that a member answers at a time.
const CONCURRENT_MAX: usize = 256;

type CopyReply = Pin<Box<dyn Future<Output = Result<Bytes, HandlerError>> + Send>>;

/// The handler of a member.
struct CopyHandler(Box<dyn Fn(Bytes) -> CopyReply + Send + Sync>);

/// Answers the requests on this node. They need unrestricted rights.
///
/// # Errors
///
/// [`RegisterError`]: the node already does.
pub fn serve<F>(
    node: &Mesh,
    answer: impl Fn(Bytes) -> F + Send + Sync + 'static,
) -> Result<(), RegisterError>
where
    F: Future<Output = Result<Bytes, HandlerError>> + Send + 'static,
{
    let handler = Arc::new(CopyHandler(Box::new(move |payload| Box::pin(answer(payload)))));
    let remote = Arc::clone(&handler);
    node.on_system(SUBJECT, Role::Client).concurrent(CONCURRENT_MAX).request_raw(move |call| {
        let reply =
            authorize(&call.peer.mesh(), call.peer.rights()).map(|()| remote.0(call.payload));
        async move { reply?.await }
    })?;
    node.attach(handler);
    Ok(())
}

/// The members that a node can ask, once there is one. A member asks itself.
pub async fn members(node: &Mesh, timeout: Duration) -> Vec<NodeId> {
    if node.attached::<CopyHandler>().is_some() {
        return vec![node.id().clone()];
    }
    let is_member = Filter::predicate(|it| it.up && it.labels.contains_key(GROUPS_LABEL));
    node.wait_for_peers(&is_member, 1, timeout).await.unwrap_or_default()
}

/// Sends a request to a member.
///
/// # Errors
///
/// The refusal, or why there is no reply.
pub async fn send(
    node: &Mesh,
    member: &NodeId,
    payload: Bytes,
    timeout: Duration,
) -> Result<Bytes, HandlerError> {
    if let Some(handler) = node.attached::<CopyHandler>().filter(|_| member == node.id()) {
        authorize(node, &node.own_rights().of(node.acts_for()))?;
        return handler.0(payload).await;
    }
    let failed = |error: RequestError| HandlerError::new(error.code(), error.to_string());
    node.system_request(member, SUBJECT, payload).timeout(timeout).await.map_err(failed)
}

fn authorize(node: &Mesh, rights: &Rights) -> Result<(), HandlerError> {
    rights.check_unrestricted(Verb::Read, "the whole cluster").map_err(|denied| {
        node.guard().denied(&denied);
        HandlerError::new(denied.code(), denied.to_string())
    })
}
