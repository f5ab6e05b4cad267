//! Shell: The [`Mesh`] methods on which calls by subject are built.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use zmesh_base::{NodeId, Time, internals};

use crate::call::served::{Addressee, ServerUpdate};
use crate::core::Core;
use crate::error::RequestError;
use crate::handler::Middleware;
use crate::mesh::Mesh;
use crate::message::CALL_SUBJECT;
use crate::message::body::MessageBody;
use crate::shared::{InFlight, Ticket};

/// How long after its start a node's ports and publications wait for its links at most.
const LINKING_MAX: Duration = Duration::from_secs(3);

#[internals]
impl Mesh {
    /// Sends one attempt of a call: as an ordinary request, or wrapped for an addressed server.
    #[inline]
    pub(crate) fn attempt(
        &self,
        now: Time,
        to: &NodeId,
        addressee: Option<Addressee>,
        subject: &str,
        body: &MessageBody,
        timeout: Duration,
    ) -> Result<InFlight, RequestError> {
        let mut message = body.message(subject, false);
        let wrapped = addressee.map(|addressee| {
            self.check(subject, &body.payload).map(|()| addressee.encode(subject))
        });
        let wrapped = wrapped.transpose().map_err(RequestError::Invalid)?;
        if let Some(head) = &wrapped {
            message = message.wrapped(CALL_SUBJECT, head);
        }
        let shared = Arc::clone(&self.handle.shared);
        let (caller, receiver) = oneshot::channel();
        let ticket = Ticket::Caller(caller);
        let sent = shared
            .send_at(now, |core, now| core.request(now, to.as_str(), message, timeout, ticket));
        Ok(InFlight { request: sent.map_err(|(_, error)| error)?, shared, receiver })
    }

    /// Until when links that the node is about to get after its start are worth waiting for.
    pub(crate) fn linking_until(&self) -> Option<Time> {
        self.handle.shared.with(|core, now| core.linking_until(now))
    }

    /// Until when a node that has just started waits for a link to any of its seeds.
    #[internal]
    pub(crate) fn awaits_first_link(&self, now: Time) -> Option<Time> {
        self.handle.shared.read(|core| {
            let is_unlinked = core.discovery.has_seeds() && core.peers().len() == 0;
            let until = core.started() + LINKING_MAX;
            (is_unlinked && now < until && !core.is_stopped()).then_some(until)
        })
    }

    /// Waits for those links, but not beyond the first seconds of the node.
    #[internal]
    pub(crate) async fn linked(&self) {
        let until = |core: &Core<Ticket>, now| {
            core.linking_until(now).map(|until| until.min(core.started() + LINKING_MAX))
        };
        self.handle.shared.wait_while(until).await;
    }

    #[internal]
    pub(crate) fn ghost_timeout(&self) -> Duration {
        self.handle.shared.read(|core| core.ghost_timeout())
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        self.handle.request_timeout
    }

    /// The maximum size of an application payload, in bytes.
    pub(crate) fn payload_bytes_max(&self) -> usize {
        self.handle.payload_bytes_max
    }

    /// The middleware around application handlers, if there is any.
    #[internal]
    pub(crate) fn middleware(&self) -> Option<Arc<[Arc<dyn Middleware>]>> {
        Some(&self.handle.shared.registry.read().middleware).filter(|all| !all.is_empty()).cloned()
    }

    /// A number that increases whenever this node's servers change.
    pub(crate) fn served_revision(&self) -> u64 {
        self.handle.shared.registry.read().served.revision()
    }

    /// The changes to this node's servers since a [revision](Self::served_revision).
    pub(crate) fn served_since(&self, known: u64) -> ServerUpdate {
        self.handle.shared.registry.read().served.since(self.incarnation(), known)
    }

    /// The patterns of up to `limit` of this node's servers.
    #[internal]
    pub(crate) fn served_patterns(&self, limit: usize) -> Vec<String> {
        self.handle.shared.registry.read().served.patterns(limit)
    }

    /// Waits for a change of this node's servers since the last wait. Only one task may wait.
    pub(crate) async fn served_changed(&self) {
        self.handle.shared.served_changed.notified().await;
    }

    /// Removes an offer.
    pub(crate) fn withdraw(&self, offer: u64) {
        // The handler is dropped after the lock, since it may own other offers.
        let _handler = self.handle.shared.registry.write().served.remove(offer);
        self.handle.shared.served_changed.notify_one();
    }
}
