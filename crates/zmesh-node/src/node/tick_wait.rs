//! Shell: Ticks that wait for room: in the queue of their sender, and at the handlers of their receiver.
//!
//! Such a tick travels as a request to a subject of the system, and its receiver answers when the handler has been
//! started. A sender has a limited number of unanswered ones for each receiver and subject. Releases that do not
//! know this get ordinary ticks, whose sender waits for room in its own queue alone.

use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio::sync::oneshot;

use super::Node;
use super::body::{Body, Encoded};
use super::core::{Message, PACED_PREFIX};
use super::error::{RequestError, TickError};
use super::pace::{Pace, places_for};
use super::shared::{Shared, Ticket};
use crate::id::{Incarnation, NodeId};
use crate::protocol::envelope::SUBJECT_BYTES_MAX;

/// The request that asks whether a node answers such ticks.
pub(crate) const PACED_SUBJECT: &str = "_tick";
/// How long the answer may take: a tick is not taken back.
const ANSWER_MAX: Duration = Duration::from_secs(24 * 60 * 60);

impl Node {
    /// Sends a one-way message as [`tick`](Self::tick) does, but waits while there is no room for it: in the queue
    /// of this node, or at the handler of the peer.
    ///
    /// So a sender that awaits each tick is never quicker than the handler for long, and none of its ticks is
    /// dropped for want of room. Up to 64 of them are on their way at the same time. A peer with an earlier release
    /// of zmesh does not tell when its handler is slow: then only the queue of this node counts.
    ///
    /// # Errors
    ///
    /// As [`tick`](Self::tick), and nothing was sent; [`TickError::Full`] if there is no room within the node's
    /// request timeout, or that of [`TickWait::timeout`].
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
            body: Body::message_pack(payload, self.headers.clone()),
            timeout: self.handle.request_timeout,
        }
    }
}

/// A tick that is sent when it is awaited. See [`Node::tick_wait`].
#[must_use = "a tick that waits for room is sent when it is awaited"]
pub struct TickWait {
    shared: Arc<Shared>,
    to: Box<str>,
    subject: Box<str>,
    body: Encoded,
    timeout: Duration,
}

impl TickWait {
    /// Waits for room at most this long [default: the node's request timeout].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sends a header with the tick, as [`Request::header`](crate::node::Request::header) does.
    pub fn header(mut self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
        self.body = self.body.and_then(|body| body.with_header(name.as_ref(), value.as_ref()));
        self
    }

    /// Sends the tick only to a peer that understands headers; otherwise the error is [`TickError::NoHeaders`].
    pub fn require_headers(mut self) -> Self {
        self.body = self.body.map(Body::needing_headers);
        self
    }

    async fn send(self) -> Result<(), TickError> {
        let Self { shared, to, subject, body, timeout } = self;
        let (subject, body) = (&*subject, body.map_err(TickError::Invalid)?);
        let message = body.message(subject, false);
        let (peer, life) = shared.with(|core, now| core.receiver(now, &to, message))?;
        let pace = shared.paces.of(&peer, subject);
        let send = async {
            let is_short = PACED_PREFIX.len() + subject.len() <= SUBJECT_BYTES_MAX;
            match is_short && answers(&shared, &pace, &peer, life).await {
                true => send_paced(&shared, &pace, &peer, message).await,
                false => {
                    let send = |core: &mut super::core::Core<Ticket>, now| {
                        (!core.is_full(&to, message)).then(|| core.tick(now, &to, message))
                    };
                    shared.until(send).await
                }
            }
        };
        let late = |_| Err(TickError::Full { peer: peer.clone() });
        tokio::time::timeout(timeout, send).await.unwrap_or_else(late)
    }
}

/// Whether this life of a peer answers ticks that wait for room. It is asked once.
async fn answers(shared: &Shared, pace: &Pace, peer: &NodeId, life: Incarnation) -> bool {
    let known = *pace.answers.lock();
    if let Some((_, answers)) = known.filter(|(of, _)| *of == life) {
        return answers;
    }
    let question = Message::of_system(PACED_SUBJECT, &[]);
    let (ticket, reply) = oneshot::channel();
    let sent = shared.with(|core, now| {
        core.request(now, peer.as_str(), question, ANSWER_MAX, Ticket::Caller(ticket)).is_ok()
    });
    let answers = sent && matches!(reply.await, Ok(Ok(_)));
    *pace.answers.lock() = Some((life, answers));
    answers
}

async fn send_paced(
    shared: &Shared,
    pace: &Pace,
    peer: &NodeId,
    message: Message<'_>,
) -> Result<(), TickError> {
    let places = Arc::clone(&pace.places).acquire_many_owned(places_for(message.payload.len()));
    // They are never closed.
    let mut place = places.await.ok();
    let subject = [PACED_PREFIX, message.subject].concat();
    let message = Message { subject: &subject, system: true, ..message };
    shared
        .until(|core, now| {
            let ticket = Ticket::Place(place.take());
            match core.request(now, peer.as_str(), message, ANSWER_MAX, ticket) {
                Ok(_) => Some(Ok(())),
                Err((Ticket::Place(back), RequestError::Full { .. })) => {
                    place = back;
                    None
                }
                Err((_, RequestError::Invalid(invalid))) => Some(Err(TickError::Invalid(invalid))),
                Err((_, RequestError::NoHeaders { peer })) => {
                    Some(Err(TickError::NoHeaders { peer }))
                }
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
