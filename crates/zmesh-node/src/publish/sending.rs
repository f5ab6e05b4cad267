//! Shell: Sends a published message to its subscribers.

use std::fmt;
use std::future::IntoFuture;

use bytes::Buf;
use zmesh_base::NodeId;
use zmesh_client::internals::*;
use zmesh_client::log::Topic;
use zmesh_mesh::internals::*;
use zmesh_mesh::message::body::{Encoded, MessageBody};
use zmesh_mesh::message::sending::{Sending, SendsOnce};
use zmesh_mesh::trace::Span;
use zmesh_mesh::{InvalidMessage, Mesh, RequestError};
use zmesh_protocol::subject::Subject;

use super::error::PublishError;
use super::kept;
use super::path::PublishPath;
use super::publisher::{Offered, OfferedMessage, Origin};
use super::service::Service;
use super::wire::{Publication, RELAY};

/// A message that is sent when it is awaited. See [`Node::publish`](crate::Node::publish).
#[must_use = "a message is published when it is awaited"]
pub struct Publish {
    node: Mesh,
    content: Result<Publication, InvalidMessage>,
    path: PublishPath,
    topic: Option<Box<Topic>>,
    /// Set once the message is allowed, and is being published.
    begun: Option<Box<Begun>>,
}

/// A publication that could not be completed immediately.
struct Begun {
    span: Span,
    /// Its recipients without capacity; `None` if it has not been offered to any yet.
    offer: Option<Box<OfferedMessage>>,
}

impl Publish {
    #[inline]
    pub(super) fn new(node: Mesh, subject: &str, body: Encoded) -> Self {
        let content = body.and_then(|MessageBody { format, payload, headers, .. }| {
            let subject =
                Subject::new(subject).map_err(|_| InvalidMessage::Subject(subject.to_owned()))?;
            Ok(Publication { format, subject, payload, headers })
        });
        Self { node, content, path: PublishPath::Direct, topic: None, begun: None }
    }

    /// Sends a header with the message, which subscribers find in
    /// [`Message::headers`](super::Message).
    ///
    /// The rules and the error are those of [`Request::header`](zmesh_mesh::Request::header).
    pub fn header(mut self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
        if let Ok(content) = &mut self.content
            && let Err(invalid) = content.headers.insert(name.as_ref(), value.as_ref())
        {
            self.content = Err(invalid.into());
        }
        self
    }

    /// Relays the message through a peer, which publishes it to its own peers. A node that only
    /// dials needs this to reach another such node only if there is no route between them.
    ///
    /// This node remains the publisher: the message is not echoed back to it, and subscribers see
    /// it as the sender.
    pub fn via(mut self, peer: impl AsRef<str>) -> Self {
        self.path = PublishPath::Via(peer.as_ref().into());
        self
    }

    /// Uses [`via`](Self::via) while some subscriber can only be reached that way.
    pub(crate) fn via_relay_if_needed(self) -> Self {
        Self { path: Service::on(&self.node).path(&self.node), ..self }
    }

    /// Appends the message to a topic of the log before sending it, for subscribers with a
    /// [`History`](super::History). Those subscribers are not included in the returned count.
    pub fn keep(mut self, topic: &Topic) -> Self {
        self.topic = Some(Box::new(topic.clone()));
        self
    }
}

impl SendsOnce for Publish {
    type Output = Result<usize, PublishError>;

    #[inline]
    fn bytes(&self) -> usize {
        self.content.as_ref().map_or(0, |content| content.payload.len())
    }

    #[inline]
    fn attempt(&mut self) -> Option<Self::Output> {
        let node = &self.node;
        let service = Service::on(node);
        let content = self.content.as_mut().ok()?;
        if !matches!(self.path, PublishPath::Direct)
            || self.topic.is_some()
            || !service.turns.is_free()
        {
            return None;
        }
        if let Err(invalid) = node.admit_publication(&content.subject, content.payload.len()) {
            return Some(Err(invalid.into()));
        }
        let span = Span::publication(content.subject.as_str(), &mut content.headers);
        let offer = match service.offer(node, content, &Origin::of(node.id())) {
            Ok(Ok(Offered::Sent(sent))) => return Some(Ok(sent)),
            Ok(Ok(Offered::Waiting(offer))) => Some(offer),
            Ok(Err(error)) => {
                span.failed(&error);
                return Some(Err(error));
            }
            Err(_until) => None,
        };
        self.begun = Some(Box::new(Begun { span, offer }));
        None
    }

    async fn wait(self) -> Self::Output {
        let Self { node, content, path, topic, begun } = self;
        let mut content = content?;
        let _pending = Service::on(&node).pending();
        let Begun { span, offer } = match begun {
            Some(begun) => *begun,
            None => {
                admit_and_keep(&node, &content, topic.as_deref()).await?;
                Begun {
                    span: Span::publication(content.subject.as_str(), &mut content.headers),
                    offer: None,
                }
            }
        };
        let sending = async {
            match offer {
                Some(offer) => finish(&node, node.id(), &content, offer).await,
                None => publish(&node, node.id(), &content, path).await,
            }
        };
        span.run(sending).await.inspect_err(|error| span.failed(error))
    }
}

/// Checks that a message is allowed, and appends it to its topic, if it has one.
async fn admit_and_keep(
    node: &Mesh,
    content: &Publication,
    topic: Option<&Topic>,
) -> Result<(), PublishError> {
    let admit = || node.admit_publication(&content.subject, content.payload.len());
    let Some(topic) = topic else { return Ok(admit()?) };
    // The members check only the append, and subscribers trust the topic.
    if node.keys().is_some() && node.guard().policy().revision() == 0 {
        Box::pin(topic.client()).await?;
        Box::pin(node.first_policy()).await;
    }
    admit()?;
    Box::pin(topic.append(kept::record(node, content))).await?;
    Ok(())
}

/// Sends a message published by `from` to all subscriptions that this node serves, or to the peer
/// that `path` leads to. It does not overtake a message that waits.
pub(super) async fn publish(
    node: &Mesh,
    from: &NodeId,
    content: &Publication,
    path: PublishPath,
) -> Result<usize, PublishError> {
    let service = Service::on(node);
    let origin = Origin::of(from);
    let direct = || publish_as(node, content, &origin);
    if matches!(path, PublishPath::Direct)
        && service.turns.is_free()
        && let Ok(offered) = service.offer(node, content, &origin)
    {
        return complete(node, from, content, offered?).await;
    }
    let ready =
        async { (service.relaying.acquire().await, service.choose_relay(node, path).await) };
    let send = |(permit, via): (_, Option<Box<str>>)| async move {
        let Some(via) = via else {
            drop(permit);
            return direct().await;
        };
        relay(node, &via, content).await
    };
    Box::pin(service.turns.run(ready, send)).await
}

/// Like [`publish`], for any origin, but without regard to other messages that wait. The caller of
/// either makes a drain wait for the message.
pub(super) async fn publish_as(
    node: &Mesh,
    content: &Publication,
    origin: &Origin<'_>,
) -> Result<usize, PublishError> {
    let service = Service::on(node);
    let offer = || service.offer(node, content, origin);
    let offered = match offer() {
        Ok(offered) => offered,
        Err(_until) => Box::pin(service.retry(offer)).await,
    };
    complete(node, origin.from, content, offered?).await
}

async fn complete(
    node: &Mesh,
    from: &NodeId,
    content: &Publication,
    offered: Offered,
) -> Result<usize, PublishError> {
    match offered {
        Offered::Sent(sent) => Ok(sent),
        Offered::Waiting(offer) => Box::pin(finish(node, from, content, offer)).await,
    }
}

/// Waits until the recipients without capacity have got a message, or have timed out.
async fn finish(
    node: &Mesh,
    from: &NodeId,
    content: &Publication,
    offer: Box<OfferedMessage>,
) -> Result<usize, PublishError> {
    let service = Service::on(node);
    let mut open = LossGuard { service, offer };
    service.retry(|| service.serve(node, from, content, &mut open.offer)).await?;
    Ok(open.offer.sent)
}

/// Counts a loss for the unserved recipients if the publish future is dropped.
struct LossGuard<'a> {
    service: &'a Service,
    offer: Box<OfferedMessage>,
}

impl Drop for LossGuard<'_> {
    fn drop(&mut self) {
        if !self.offer.is_done() {
            self.service.abandon(&mut self.offer);
        }
    }
}

/// Asks a peer to publish for this node.
async fn relay(node: &Mesh, via: &str, content: &Publication) -> Result<usize, PublishError> {
    let no_peer = || PublishError::Via(RequestError::NoPeer { peer: via.to_owned() });
    let is_linked = node.peer(via).is_some();
    let announced = match Service::of(node).announced(node, via) {
        Some(announced) => announced,
        None if is_linked => return Err(PublishError::TakesNoPart { peer: via.to_owned() }),
        None => return Err(no_peer()),
    };
    let bytes = content.encode();
    let headers = content.headers.clone();
    let request = node.system_request_with(via, RELAY, bytes, headers).provided(Some(announced));
    let mut reply = request.await.map_err(PublishError::Via)?;
    let sent = reply.try_get_u64_le().unwrap_or(0);
    Ok(usize::try_from(sent).unwrap_or(usize::MAX))
}

impl IntoFuture for Publish {
    type Output = Result<usize, PublishError>;
    type IntoFuture = Sending<Self>;

    #[inline]
    fn into_future(self) -> Sending<Self> {
        Sending::new(self)
    }
}

impl fmt::Debug for Publish {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = self.content.as_ref().map(|content| &content.subject);
        f.debug_struct("Publish").field("subject", &subject).finish_non_exhaustive()
    }
}
