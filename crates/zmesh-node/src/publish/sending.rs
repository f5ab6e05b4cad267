//! Shell: Sends a published message to its subscribers.

use std::fmt;
use std::future::IntoFuture;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Buf;
use zmesh_base::NodeId;
use zmesh_client::internals::*;
use zmesh_client::log::Topic;
use zmesh_mesh::internals::*;
use zmesh_mesh::message::body::{Encoded, MessageBody};
use zmesh_mesh::peers::PUBLISH_LABEL;
use zmesh_mesh::trace::Span;
use zmesh_mesh::{InvalidMessage, Mesh, RequestError};
use zmesh_protocol::subject::Subject;

use super::error::PublishError;
use super::kept;
use super::path::PublishPath;
use super::publisher::{HoldFor, OfferedMessage};
use super::service::Service;
use super::wire::{Publication, RELAY};

/// A message that is sent when it is awaited. See [`Node::publish`](crate::Node::publish).
#[must_use = "a message is published when it is awaited"]
pub struct Publish {
    node: Mesh,
    subject: Result<Subject, InvalidMessage>,
    body: Encoded,
    path: PublishPath,
    topic: Option<Box<Topic>>,
}

impl Publish {
    pub(super) fn new(node: Mesh, subject: &str, body: Encoded) -> Self {
        let subject =
            Subject::new(subject).map_err(|_| InvalidMessage::Subject(subject.to_owned()));
        Self { node, subject, body, path: PublishPath::Direct, topic: None }
    }

    /// Sends a header with the message, which subscribers find in
    /// [`Message::headers`](super::Message).
    ///
    /// The rules and the error are those of [`Request::header`](zmesh_mesh::Request::header).
    pub fn header(mut self, name: impl AsRef<str>, value: impl AsRef<str>) -> Self {
        self.body = self.body.and_then(|body| body.with_header(name.as_ref(), value.as_ref()));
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
        Self { path: Service::of(&self.node).path(&self.node), ..self }
    }

    /// Appends the message to a topic of the log before sending it, for subscribers with a
    /// [`History`](super::History). Those subscribers are not included in the returned count.
    pub fn keep(mut self, topic: &Topic) -> Self {
        self.topic = Some(Box::new(topic.clone()));
        self
    }

    async fn send(self) -> Result<usize, PublishError> {
        let Self { node, subject, body, path, topic } = self;
        let MessageBody { format, payload, headers, .. } = body?;
        let mut content = Publication { format, subject: subject?, payload, headers };
        let admit = |it: &Publication| node.admit_publication(it.subject.as_str(), &it.payload);
        let service = Service::of(&node);
        let is_direct = matches!(path, PublishPath::Direct);
        // The append and the relay wait for other nodes, so a drain must know of the message.
        let _pending = (topic.is_some() || !is_direct).then(|| service.pending());
        // Futures that the burst path does not need are boxed, to keep this future small.
        if let Some(topic) = &topic {
            // The members check only the append, and subscribers trust the topic.
            if node.keys().is_some() && node.guard().policy().revision() == 0 {
                Box::pin(topic.client()).await?;
                Box::pin(node.first_policy()).await;
            }
            admit(&content)?;
            Box::pin(topic.append(kept::record(&node, &content))).await?;
        }
        let span = Span::publication(content.subject.as_str(), &mut content.headers);
        if is_direct
            && service.turns.is_free()
            && let Some((sent, messages)) = service.extend_burst(&node, &content)
        {
            // Every fourth message consumes one unit of tokio's cooperative budget, so the task
            // yields about once per full burst.
            if messages % 4 == 0 {
                tokio::task::consume_budget().await;
            }
            return Ok(sent);
        }
        if topic.is_none() {
            admit(&content)?;
        }
        let sent = span.run(Box::pin(publish(&node, node.id(), &content, path))).await;
        sent.inspect_err(|error| span.failed(error))
    }
}

/// Sends a message published by `from` to all subscriptions that this node serves, or to the peer
/// that `path` leads to. It does not overtake a message that waits.
pub(super) async fn publish(
    node: &Mesh,
    from: &NodeId,
    content: &Publication,
    path: PublishPath,
) -> Result<usize, PublishError> {
    let service = Service::of(node);
    let direct = || publish_except(node, from, content, HoldFor::Subscribers, |_, _| false);
    if matches!(path, PublishPath::Direct) && service.turns.is_free() && service.is_ready(node) {
        return direct().await;
    }
    let _pending = service.pending();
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

/// Like [`publish`], but not to those subscriptions that `is_skipped`. It gets the id if the
/// subscription is one of `from`, and the queue group.
pub(super) async fn publish_except(
    node: &Mesh,
    from: &NodeId,
    content: &Publication,
    hold_for: HoldFor,
    is_skipped: impl Fn(Option<u64>, &str) -> bool,
) -> Result<usize, PublishError> {
    if node.is_stopped() {
        return Err(PublishError::Stopped);
    }
    // Yield periodically, so that the node can send while a task publishes in a loop.
    tokio::task::consume_budget().await;
    // The message was checked for whom it is published. Subscribers check this node.
    let itself = node.acts_for().map(|_| node.itself());
    let node = itself.as_ref().unwrap_or(node);
    let service = Service::of(node);
    let try_offer = || service.offer(node, from, content, hold_for, &is_skipped);
    let offer = match try_offer() {
        Ok(offer) => offer,
        Err(_until) => service.wait(try_offer).await,
    };
    let mut open = LossGuard { service: &service, offer };
    let offer = &mut open.offer;
    let mut serve = || match service.serve(node, from, content, offer) {
        Ok(Some(until)) => Err(until),
        Ok(None) => Ok(Ok(())),
        Err(error) => Ok(Err(error)),
    };
    match serve() {
        Ok(served) => served?,
        Err(_until) => service.wait(serve).await?,
    }
    let sent = open.offer.sent;
    if sent == 0 && !node.labels().contains_key(PUBLISH_LABEL) {
        return Err(PublishError::NoLabel);
    }
    Ok(sent)
}

/// Counts a loss for the unserved recipients if the publish future is dropped.
struct LossGuard<'a> {
    service: &'a Arc<Service>,
    offer: OfferedMessage,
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
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

impl fmt::Debug for Publish {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Publish").field("subject", &self.subject).finish_non_exhaustive()
    }
}
