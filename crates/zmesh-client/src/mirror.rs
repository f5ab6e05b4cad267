//! The requests with which a client of the light library lists and promotes mirrors. A member does
//! the work, because the code of mirrors is part of the server.
//!
//! They have no payload, and their replies are the JSON that the HTTP gateway returns.

// Shell: this module sends and handles requests.

use std::time::Duration;

use bytes::Bytes;
use zmesh_commands::log::GROUPS_LABEL;
use zmesh_mesh::internals::*;
use zmesh_mesh::message::peer_choice::Filter;
use zmesh_mesh::{Call, HandlerError, Mesh, RegisterError, RequestError};
use zmesh_transport::keys::Role;

/// What a member is asked.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum MirrorRequest {
    /// Promote all mirrors.
    Promote,
    /// List the mirrors.
    Status,
}

impl MirrorRequest {
    const fn subject(self) -> &'static str {
        match self {
            Self::Promote => "_mirror.promote",
            Self::Status => "_mirror.status",
        }
    }

    /// Sends the request to a member of this site.
    ///
    /// # Errors
    ///
    /// [`RequestError`]. Both requests can be repeated.
    pub async fn send(self, node: &Mesh, timeout: Duration) -> Result<Bytes, RequestError> {
        let deadline = node.clock().now() + timeout;
        let is_member = Filter::predicate(|it| it.up && it.labels.contains_key(GROUPS_LABEL));
        let members = node.wait_for_peers(&is_member, 1, timeout).await.unwrap_or_default();
        let member =
            members.first().ok_or_else(|| RequestError::NoPeer { peer: "a member".to_owned() })?;
        let left = deadline.saturating_since(node.clock().now());
        node.system_request(member, self.subject(), Bytes::new()).timeout(left).await
    }

    /// Answers the request on this node.
    ///
    /// # Errors
    ///
    /// [`RegisterError`]: the node already does.
    pub fn serve<F, Fut>(self, node: &Mesh, answer: F) -> Result<(), RegisterError>
    where
        F: Fn(Call) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Bytes, HandlerError>> + Send + 'static,
    {
        node.on_system(self.subject(), Role::Client).ordered().request_raw(answer).map(drop)
    }
}
