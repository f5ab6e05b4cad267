//! Shell: Flow-controlled ticks, which wait for capacity in the sender's queue and at the
//! receiver's handlers.
//!
//! A flow-controlled tick is sent as a request to a system subject, and the receiver acknowledges
//! it when the handler has started. A sender has a limited window of unacknowledged ticks per
//! receiver and subject. The wire protocol makes this optional: a program without it gets ordinary
//! ticks, and the sender then waits only for its own queue.

pub(crate) mod window;

use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio::sync::oneshot;
use zmesh_base::{Incarnation, NodeId};
use zmesh_protocol::subject::SUBJECT_BYTES_MAX;

use self::window::{FlowWindow, permits_for};
use super::body::{Encoded, header_methods};
use super::{FLOW_CONTROL_PREFIX, Message};
use crate::error::{RequestError, TickError};
use crate::mesh::Mesh;
use crate::shared::{Shared, Ticket};

/// The subject of the probe for whether a node acknowledges flow-controlled ticks.
pub(crate) const FLOW_CONTROL_SUBJECT: &str = "_tick";
/// The timeout of an acknowledgement; long, because a tick is never cancelled.
const ACK_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

impl Mesh {
    /// Sends a one-way message like [`tick`](Self::tick), but with backpressure: waits while this
    /// node's send queue or the peer's handler queue is full.
    ///
    /// A sender that awaits each tick therefore cannot outrun the handler for long, and none of its
    /// ticks is dropped for lack of capacity. Up to 64 ticks are in flight at a time.
    ///
    /// # Errors
    ///
    /// The same as for [`tick`](Self::tick); nothing was sent. [`TickError::Full`] means that no
    /// capacity became free before the timeout, which is the node's request timeout unless
    /// [`TickWait::timeout`] is called.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped before it is done, the message was not sent.
    pub fn tick_wait<P>(&self, to: impl AsRef<str>, subject: &str, payload: &P) -> TickWait
    where
        P: Serialize + ?Sized,
    {
        TickWait {
            shared: Arc::clone(&self.handle.shared),
            to: to.as_ref().into(),
            subject: subject.into(),
            body: self.message_pack(payload),
            timeout: self.handle.request_timeout,
        }
    }
}

/// A tick that is sent when it is awaited. See [`Mesh::tick_wait`].
#[must_use = "the tick is sent when it is awaited"]
pub struct TickWait {
    shared: Arc<Shared>,
    to: Box<str>,
    subject: Box<str>,
    body: Encoded,
    timeout: Duration,
}

impl TickWait {
    /// Waits for capacity at most this long [default: the node's request timeout].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    header_methods!();

    async fn send(self) -> Result<(), TickError> {
        let Self { shared, to, subject, body, timeout } = self;
        let subject = &*subject;
        let body = body.map_err(TickError::Invalid)?;
        let message = body.message(subject, false);
        let (peer, incarnation) = shared.with(|core, now| core.receiver(now, &to, message))?;
        let window = shared.windows.of(&peer, subject);
        let send = async {
            let is_short = FLOW_CONTROL_PREFIX.len() + subject.len() <= SUBJECT_BYTES_MAX;
            if is_short && supports_acks(&shared, &window, &peer, incarnation).await {
                send_flow_controlled(&shared, &window, &peer, message).await
            } else {
                let send = |core: &mut crate::core::Core<Ticket>, now| {
                    (!core.is_full(&to, message)).then(|| core.tick(now, &to, message))
                };
                shared.until(send).await
            }
        };
        match tokio::time::timeout(timeout, send).await {
            Ok(sent) => sent,
            Err(_elapsed) => Err(TickError::Full { peer: peer.clone() }),
        }
    }
}

/// Whether this incarnation of a peer acknowledges flow-controlled ticks. Probes the peer once and
/// caches the result in `window`.
async fn supports_acks(
    shared: &Shared,
    window: &FlowWindow,
    peer: &NodeId,
    incarnation: Incarnation,
) -> bool {
    let known = *window.supports_acks.lock();
    if let Some((_, supports_acks)) = known.filter(|(of, _)| *of == incarnation) {
        return supports_acks;
    }
    let probe = Message::of_system(FLOW_CONTROL_SUBJECT, &[]);
    let (ticket, reply) = oneshot::channel();
    let sent = shared.with(|core, now| {
        core.request(now, peer.as_str(), probe, ACK_TIMEOUT, Ticket::Caller(ticket)).is_ok()
    });
    let supports_acks = sent && matches!(reply.await, Ok(Ok(_)));
    *window.supports_acks.lock() = Some((incarnation, supports_acks));
    supports_acks
}

async fn send_flow_controlled(
    shared: &Shared,
    window: &FlowWindow,
    peer: &NodeId,
    message: Message<'_>,
) -> Result<(), TickError> {
    let permits =
        Arc::clone(&window.permits).acquire_many_owned(permits_for(message.payload.len()));
    // The semaphore is never closed.
    let mut permit = permits.await.ok();
    let subject = [FLOW_CONTROL_PREFIX, message.subject].concat();
    let message = message.wrapped(&subject, message.payload);
    shared
        .until(|core, now| {
            let ticket = Ticket::Permit(permit.take());
            match core.request(now, peer.as_str(), message, ACK_TIMEOUT, ticket) {
                Ok(_) => Some(Ok(())),
                Err((Ticket::Permit(back), RequestError::Full { .. })) => {
                    permit = back;
                    None
                }
                Err((_, RequestError::Invalid(invalid))) => Some(Err(TickError::Invalid(invalid))),
                Err((_, RequestError::Stopped)) => Some(Err(TickError::Stopped)),
                Err(_) => Some(Err(TickError::NoPeer { peer: peer.to_string() })),
            }
        })
        .await
}

impl IntoFuture for TickWait {
    type Output = Result<(), TickError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

impl std::fmt::Debug for TickWait {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TickWait").field("subject", &self.subject).finish_non_exhaustive()
    }
}
