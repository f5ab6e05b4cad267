//! The methods that only a node with replicas uses.

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::internals;
use zmesh_protocol::headers::Headers;
use zmesh_transport::transport::Route;

use super::Peer;
use super::register::On;
use super::shortcut::Shortcut;
use crate::error::TickError;
use crate::lifecycle::ReplicaRuntimes;
use crate::mesh::Mesh;
use crate::message::body::MessageBody;
use crate::rights::permissions::Principal;

#[internals]
impl Mesh {
    /// Returns a handle that passes a message on with the rights of its sender.
    #[internal]
    pub(crate) fn on_behalf_of_sender(&self, sender: &Principal) -> Self {
        Self { behalf: sender.identities().cloned(), ..self.itself() }
    }

    /// Sends a tick to a system subject.
    #[internal]
    pub(crate) fn system_tick(
        &self,
        to: impl AsRef<str>,
        subject: &str,
        payload: Bytes,
    ) -> Result<(), TickError> {
        let body = MessageBody::raw(payload, Headers::new(), self.behalf.clone());
        self.send_tick(to.as_ref(), subject, &Ok(body), true)
    }

    /// Whether a large reply can be queued on `route` now.
    #[internal]
    pub(crate) fn has_capacity_for_reply(&self, route: Route, bytes: usize) -> bool {
        self.handle.shared.read(|core| core.has_capacity_for_reply(route, bytes))
    }

    /// Declares that messages are waiting for a local operation, such as a disk sync, that ends
    /// within `at_most`. Pass zero when the operation has ended.
    /// [Busy polling](crate::options::Builder::busy_poll) does not count that time as idle.
    #[internal]
    pub(crate) fn expect_pause(&self, at_most: Duration) {
        self.handle.shared.lock().pause = Some(at_most);
    }

    #[internal]
    pub(crate) fn replica_runtimes(&self) -> &ReplicaRuntimes {
        &self.handle.shared.lifecycle.replica_runtimes
    }
}

#[internals]
impl Peer {
    /// The link on which the reply is sent.
    #[internal]
    pub(crate) fn route(&self) -> Route {
        self.origin.route
    }
}

#[internals]
impl On<'_> {
    /// Offers each request to `shortcut` first, unless the request is traced.
    #[internal]
    pub(crate) fn shortcut(mut self, shortcut: Shortcut) -> Self {
        self.shortcut = Some(shortcut);
        self
    }
}
