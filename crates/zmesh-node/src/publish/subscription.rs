//! Shell: The application's API for creating and reading a subscription.

use std::fmt;
use std::future::{IntoFuture, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use zmesh_base::NodeId;
use zmesh_client::log::Topic;
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_mesh::peers::PUBLISH_LABEL;
use zmesh_protocol::access::Verb;
use zmesh_protocol::pattern::Pattern;

use super::error::SubscribeError;
use super::inbox::OnSlow;
use super::kept::{History, Reader};
use super::message::{Loss, Message, PatternId};
use super::middleware::{MiddlewareFilter, NextItem};
use super::service::{CONFIRM_TIMEOUT, Service};
use super::subscriber::Options;

/// The maximum length of a queue group name, in bytes.
pub const GROUP_BYTES_MAX: usize = zmesh_base::limit::QUEUE_GROUP_BYTES;

/// A subscription that starts when it is awaited. See [`Node::subscribe`](crate::Node::subscribe).
#[must_use = "nothing is subscribed unless it is awaited"]
pub struct Subscribe {
    node: Mesh,
    options: Result<Options, SubscribeError>,
    history: Option<(Topic, History)>,
    timeout: Duration,
}

impl Subscribe {
    pub(super) fn new(node: Mesh, pattern: &str) -> Self {
        let options = check(pattern).map(|()| Options {
            pattern: pattern.into(),
            prefix: "".into(),
            group: "".into(),
            echo: false,
            on_slow: OnSlow::DropOldest,
            messages_max: usize::MAX,
            bytes_max: 64 << 20,
        });
        Self { node, options, history: None, timeout: CONFIRM_TIMEOUT }
    }

    /// Asks the publishers to leave out the subjects that lack this prefix.
    pub(crate) fn with_prefix(self, prefix: &str) -> Self {
        self.with(|options| options.prefix = prefix.into())
    }

    fn with(mut self, change: impl FnOnce(&mut Options)) -> Self {
        if let Ok(options) = &mut self.options {
            change(options);
        }
        self
    }

    /// What happens when the program does not keep up [default: [`OnSlow::DropOldest`]].
    pub fn on_slow(self, on_slow: OnSlow) -> Self {
        self.with(|options| options.on_slow = on_slow)
    }

    /// The maximum number of messages and bytes queued for the program [default: any number, and
    /// 64 MiB]. Each message counts about 200 bytes besides its content. With larger limits, a slow
    /// program costs more memory. With smaller limits, bursts cause loss or blocking sooner. One
    /// message is always allowed.
    pub fn queue(self, messages_max: usize, bytes_max: usize) -> Self {
        self.with(|options| {
            options.messages_max = messages_max.max(1);
            options.bytes_max = bytes_max;
        })
    }

    /// Joins a queue group: each message goes to only one of the group's subscriptions, which may
    /// be on any node. A publisher prefers those in its own zone, then those in its own site,
    /// and serves equally near ones round-robin. It skips one whose link is congested, or whose
    /// queue is full with [`OnSlow::Block`].
    ///
    /// One subscription is notified of each message that the queue group misses. A
    /// [drain](Mesh::drain) leaves the queue group, and ends the subscription when its queue is
    /// empty.
    pub fn group(mut self, name: impl AsRef<str>) -> Self {
        let name = name.as_ref();
        if name.is_empty() || name.len() > GROUP_BYTES_MAX {
            self.options = self.options.and(Err(SubscribeError::Group { bytes: name.len() }));
        }
        self.with(|options| options.group = name.into())
    }

    /// Also receives the messages that this node publishes.
    pub fn echo(self) -> Self {
        self.with(|options| options.echo = true)
    }

    /// Reads the messages from a topic of the log, to which publishers
    /// [append](super::Publish::keep) them: first the historical messages and then the live ones,
    /// without gaps or duplicates.
    ///
    /// The subscriber pulls messages at its own rate, so the slow-subscriber policy and the queue
    /// group do not apply. The queue limits bound how much [`History::Latest`] may load. Records
    /// that are not published messages are skipped.
    pub fn history(mut self, topic: &Topic, history: History) -> Self {
        self.history = Some((topic.clone(), history));
        self
    }

    /// How long to wait for the linked nodes to confirm the subscription [default: 1 s]. A node
    /// that has already been unresponsive for this long is not waited for. The subscription is
    /// created either way: see [`Subscription::unconfirmed`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    async fn start(self) -> Result<Subscription, SubscribeError> {
        let node = self.node;
        let options = self.options?;
        if node.is_stopped() {
            return Err(SubscribeError::Stopped);
        }
        node.check_own(Verb::Subscribe, &options.pattern)?;
        let filter = MiddlewareFilter::new(&node);
        if let Some((topic, history)) = self.history {
            let reader = Reader::open(&node, &options, topic, history).await?;
            return Ok(Subscription { source: MessageSource::Kept(Box::new(reader)), filter });
        }
        if !node.labels().contains_key(PUBLISH_LABEL) {
            return Err(SubscribeError::NoLabel);
        }
        let service = Service::of(&node);
        let pattern = options.pattern.clone();
        let id = service.subscribe(&node, options)?;
        // Dropping `live` unsubscribes, also if this future is cancelled.
        let live = Live { node, service, id, timeout: self.timeout };
        live.service.guard(&live.node, id);
        live.establish(id, &pattern).await?;
        Ok(Subscription { source: MessageSource::Live(live), filter })
    }
}

/// Whether a program may subscribe to this pattern.
pub(super) fn check(pattern: &str) -> Result<(), SubscribeError> {
    Pattern::new(pattern)?;
    if pattern.starts_with('_') {
        Err(SubscribeError::System { pattern: pattern.to_owned() })
    } else {
        Ok(())
    }
}

impl IntoFuture for Subscribe {
    type Output = Result<Subscription, SubscribeError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.start())
    }
}

impl fmt::Debug for Subscribe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscribe").field("options", &self.options).finish_non_exhaustive()
    }
}

/// A stream of the messages of matching subjects, from all current and future linked publishers.
///
/// With the `stream` feature, it is a `Stream` of the items that [`next`](Self::next) returns.
/// Each message first passes the node's [middleware](Mesh::wrap). Dropping it ends the subscription.
#[derive(Debug)]
pub struct Subscription {
    source: MessageSource,
    filter: MiddlewareFilter,
}

#[derive(Debug)]
enum MessageSource {
    Kept(Box<Reader>),
    Live(Live),
}

/// A subscription that receives messages directly from publishers.
struct Live {
    node: Mesh,
    service: Arc<Service>,
    id: u64,
    /// See [`Subscribe::timeout`].
    timeout: Duration,
}

impl Subscription {
    /// Waits for the next message; `None` after the node has stopped, after a drain has left the
    /// queue group, or after [`Loss::TooSlow`] or [`Loss::Denied`].
    ///
    /// Messages of one publisher arrive in the order in which it published them, each once. There
    /// is no order between publishers.
    ///
    /// # Errors
    ///
    /// [`Loss`]: once for every gap, at its position; later messages follow.
    ///
    /// # Cancel safety
    ///
    /// No message is lost if the future is dropped.
    pub async fn next(&mut self) -> Result<Option<Message>, Loss> {
        poll_fn(|cx| self.poll_message(cx)).await.transpose()
    }

    /// Adds a pattern, and waits for the publishers as [`Node::subscribe`](crate::Node::subscribe) does.
    ///
    /// All patterns share the subscription's options and its one queue. So one publisher's messages
    /// stay in order across them, which separate subscriptions cannot offer. A message arrives once
    /// for each pattern that matches, with the returned id in [`Message::pattern`].
    ///
    /// # Errors
    ///
    /// [`SubscribeError`]: the subscription is unchanged.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future removes the pattern again.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(node: zmesh::Node) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut job = node.subscribe("job.output").await?;
    /// let done = job.add("job.done").await?;
    /// while let Some(line) = job.next().await?.filter(|message| message.pattern != done) {
    ///     println!("{}", line.decode::<String>()?);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn add(&mut self, pattern: &str) -> Result<PatternId, SubscribeError> {
        check(pattern)?;
        let MessageSource::Live(live) = &self.source else {
            return Err(SubscribeError::HasHistory);
        };
        live.node.check_own(Verb::Subscribe, pattern)?;
        let id = live.service.add(live.id, pattern, "")?;
        let mut adding = Adding { live, id: Some(id) };
        live.establish(id, pattern).await?;
        adding.id = None;
        Ok(PatternId::new(id - live.id))
    }

    /// Removes a pattern, which may be [the first](PatternId::FIRST). Its messages that are already
    /// queued are still delivered. The subscription stays open, even without patterns. Has no
    /// effect on a subscription with a [history](Subscribe::history).
    pub fn remove(&mut self, pattern: PatternId) {
        if let MessageSource::Live(live) = &self.source {
            live.service.remove(live.id, &[live.id + pattern.number()]);
        }
    }

    /// The linked nodes that have not confirmed the subscription, because they are slow or silent,
    /// or have refused it.
    ///
    /// They are asked again until they respond. What such a node publishes before it learns of the
    /// subscription is not delivered; everything afterwards is, as from any other publisher. If it
    /// has published anything in between, a [possible gap](Loss::is_possible_gap) is reported when
    /// it confirms.
    pub fn unconfirmed(&self) -> Vec<NodeId> {
        match &self.source {
            MessageSource::Kept(_) => Vec::new(),
            MessageSource::Live(live) => live.service.unconfirmed(live.id),
        }
    }

    /// Like [`add`](Self::add), but does not wait for the publishers. They may leave out the
    /// subjects that lack the prefix.
    pub(crate) fn add_unconfirmed(
        &mut self,
        pattern: &str,
        prefix: &str,
    ) -> Result<PatternId, SubscribeError> {
        check(pattern)?;
        let MessageSource::Live(live) = &self.source else {
            return Err(SubscribeError::HasHistory);
        };
        let id = live.service.add(live.id, pattern, prefix)?;
        let mut adding = Adding { live, id: Some(id) };
        live.node.check_own(Verb::Subscribe, pattern)?;
        adding.id = None;
        Ok(PatternId::new(id - live.id))
    }

    /// Waits once for all these patterns, as [`add`](Self::add) does for one.
    pub(crate) async fn confirm(&mut self, patterns: &[PatternId]) -> Result<(), SubscribeError> {
        let MessageSource::Live(live) = &self.source else { return Ok(()) };
        let ids = Vec::from_iter(patterns.iter().map(|pattern| live.id + pattern.number()));
        live.service.establish(&live.node, &ids, live.timeout).await
    }

    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<NextItem> {
        self.filter.poll(cx, |cx| match &mut self.source {
            MessageSource::Kept(reader) => reader.poll(cx),
            MessageSource::Live(live) => live.service.poll(cx, live.id),
        })
    }
}

impl Live {
    /// Checks a pattern that was just added, since the policy may have changed, and sends it to the
    /// publishers.
    async fn establish(&self, id: u64, pattern: &str) -> Result<(), SubscribeError> {
        self.node.check_own(Verb::Subscribe, pattern)?;
        self.service.establish(&self.node, &[id], self.timeout).await
    }
}

/// Removes a pattern again unless [`Subscription::add`] completes.
struct Adding<'a> {
    live: &'a Live,
    id: Option<u64>,
}

impl Drop for Adding<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.live.service.remove(self.live.id, &[id]);
        }
    }
}

impl Drop for Live {
    fn drop(&mut self) {
        self.service.unsubscribe(self.id);
    }
}

#[cfg(feature = "stream")]
impl futures_core::Stream for Subscription {
    type Item = Result<Message, Loss>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_message(cx)
    }
}

impl fmt::Debug for Live {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Live").field("id", &self.id).finish_non_exhaustive()
    }
}
